# The manual as a site: "mkdocs serve" shows it, and "tox -e lint" builds it in strict mode.
site_name: fthsdp
site_dir: build/site
strict: true
use_directory_urls: false # the pages also open from a folder
hooks: [docs/site_files.py]
watch: [README.md, benchmarks]

theme:
  name: material
  font: false
  features: [navigation.tabs, navigation.sections, content.code.copy, search.highlight]

markdown_extensions:
  - tables
  - toc: { permalink: true }
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - { name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format }

validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Start: README.md
  - Tutorial: docs/tutorial.md
  - Manual:
      - Scripts:
          - docs/unchanged-script.md
          - docs/convert.md
          - docs/train.md
          - docs/data.md
          - docs/frameworks.md
          - examples/README.md
      - Jobs:
          - docs/gpus.md
          - docs/cluster.md
          - docs/checkpoints.md
          - docs/operate.md
      - Tests and forecasts:
          - docs/dry-runs.md
          - docs/crash-test.md
          - docs/forecasts.md
          - docs/guarantees.md
          - docs/backends.md
  - Limits: docs/limits.md
  - Reference:
      - docs/api.md
      - docs/commands.md
      - docs/settings.md
      - docs/variables.md
      - docs/job-file.md
      - docs/fault-kinds.md
      - CHANGELOG.md
  - Measurements:
      - docs/results.md
      - benchmarks/paper.md
      - benchmarks/README.md
      - benchmarks/cluster/hangs.md
      - benchmarks/cluster/schedulers.md
      - benchmarks/comparison/beside_torchrun.md
      - benchmarks/comparison/real_bytes.md
      - benchmarks/comparison/real_sizes.md
      - benchmarks/comparison/goodput.md
      - benchmarks/comparison/step_time.md
      - benchmarks/comparison/vs_torchft.md
      - benchmarks/crashtest/mutants.md
      - benchmarks/forecasts/gpu_loss.md
      - benchmarks/forecasts/example_jobs.md
      - benchmarks/forecasts/job_costs.md
      - benchmarks/ftar/README.md
      - benchmarks/rehearsal/model_families.md
      - benchmarks/rehearsal/published.md
      - benchmarks/rehearsal/speed.md
      - benchmarks/scale/emulator.md
      - benchmarks/scale/one_run.md
      - benchmarks/suites/README.md
      - benchmarks/suites/default_effort.md
      - benchmarks/suites/mutants.md
      - benchmarks/suites/simulator.md
      - benchmarks/training/accuracy.md
      - benchmarks/training/checkpoints.md
      - benchmarks/training/rounding.md
      - benchmarks/training/plain_loop.md
      - benchmarks/training/slow_saves.md
  - Internals:
      - docs/design.md
      - CONTRIBUTING.md
      - Runtime:
          - ftruntime/protocol/README.md
          - ftruntime/driver/README.md
          - ftruntime/ftar/README.md
          - ftruntime/train/README.md
          - ftruntime/launch/README.md
          - ftruntime/checkpoints/README.md
          - ftruntime/compat/README.md
          - fthsdp/doctor/README.md
      - Test harness:
          - conformance/README.md
          - emulator/simulator/README.md
          - faultinject/README.md
          - emulator/virtual/README.md
          - emulator/gpu/README.md
          - emulator/dry_run/README.md
          - emulator/dry_run/scratch/README.md
          - emulator/gpu/timing/README.md
          - conformance/crashtest/README.md
          - emulator/forecast/README.md
          - tests/tools/regressions/README.md
          - tests/tools/emulator_regressions/README.md
