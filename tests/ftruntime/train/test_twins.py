"""The plain twins of the examples run, and so does a script without a launcher."""

import os
import re
import subprocess
import sys

import pytest

from .running import ROOT

pytestmark = pytest.mark.slow
SCRIPTS = """
import runpy, sys
sys.path.insert(0, sys.argv[1])
sys.argv[1:] = "--steps 12 --block 16 --width 16".split()
for name in ("gpt", "fsdp2", "fsdp2_ft"):
    runpy.run_module(name, run_name="__main__")
"""


def test_the_plain_versions_of_the_examples_run_and_learn(tmp_path):
    alone = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    environment = {**os.environ, **alone, "PYTHONPATH": str(ROOT), "RES_OPTIONS": "timeout:1 attempts:1"}
    command = [sys.executable, "-c", SCRIPTS, str(ROOT / "examples")]
    ended = subprocess.run(
        command, capture_output=True, text=True, env=environment, cwd=tmp_path, timeout=400
    )
    assert ended.returncode == 0 and "no launcher" in ended.stderr, ended.stderr
    before, after, plain, tolerant = map(float, re.findall(r"loss ([\d.]+)", ended.stdout))
    assert after < before and max(plain, tolerant) < 2.3, "guessing costs ln 10 = 2.30"
