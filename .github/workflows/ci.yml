# One job for each environment of tox.ini.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  tox:
    name: ${{ matrix.environment }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        environment: [lint, quick, slow, cuda, oldest, newest, campaign]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      # It brings SeaweedFS and the newest Python.
      - uses: mamba-org/setup-micromamba@v2
      - name: Make room for CUDA builds of torch, and install the servers that tests start
        run: |
          sudo rm -rf /usr/local/lib/android /usr/share/dotnet
          sudo apt-get update -q
          sudo apt-get install -y -q etcd-server nftables
      - run: .ci/install
      - run: .venv/bin/tox run -e ${{ matrix.environment }}
