"""Runs the test commands of docs/gpus.md verbatim, on hosts that seem to have eight GPUs.

``.ci/full gpu_host`` runs this file. The commands are not told that their GPUs are mocks or the stand-in.
"""

import os
import re
import shlex
import subprocess
import sys
from xml.etree import ElementTree

import pytest

from tests.cuda.stand_in import build
from tests.processes import ROOT

PAGE = (ROOT / "docs/gpus.md").read_text()
COMMANDS = {name: line for line, name in re.findall(r"^\| `(pytest [^`]*-k (\w+)[^`]*)`", PAGE, re.M)}
# Only these may be skipped. The README of FTAR names them, with the reasons.
CANNOT_RUN = re.compile(
    r"TestFtarOnGpuDirect|TestNccl\.test_g10_the_others_go_on_when_a_process_is_killed"
    r"|test_g6_sums_are_not_written_before_their_memory_is_free"
    r"|test_g8_a_member_that_waits_for_news_also_watches_the_device"
)


def run(name, python, variables, folder):
    """Run the command that selects ``name``, and assert that its tests have run and passed."""
    of_conftest = ("CUDA_VISIBLE_DEVICES", "TRITON_INTERPRET", "FTHSDP_HANG_SECONDS", "PYTEST_CURRENT_TEST")
    environment = {key: value for key, value in os.environ.items() if key not in of_conftest} | variables
    environment["PYTEST_ADDOPTS"] = f"--junitxml={folder}/results.xml -o cache_dir={folder}/cache -v"
    words = shlex.split(COMMANDS[name])
    subprocess.run(
        [python, "-m", *words], cwd=folder if "--pyargs" in words else ROOT, env=environment, check=True
    )
    skipped = ElementTree.parse(folder / "results.xml").findall(".//testcase[skipped]")
    names = [f"{test.get('classname')}.{test.get('name')}" for test in skipped]
    assert not [name for name in names if not CANNOT_RUN.search(name)]


def test_every_command_of_the_page_runs_here():
    assert set(COMMANDS) == {"one_gpu", "OnGpu", "TestNccl", "real_gpus"}


@pytest.mark.parametrize("name", ["one_gpu", "OnGpu"])
def test_on_mock_gpus(name, tmp_path):
    path = f"{ROOT}/tests/gpu_host/mock{os.pathsep}{ROOT}"
    run(name, sys.executable, {"PYTHONPATH": path, "PYTEST_PLUGINS": "intended_race"}, tmp_path)


@pytest.mark.parametrize("name", ["TestNccl", "real_gpus"])
def test_on_the_stand_in(name, tmp_path):
    variables = build(tmp_path)
    del variables["TRITON_INTERPRET"], variables["CUDA_VISIBLE_DEVICES"]  # a user sets neither
    if name == "TestNccl":
        # The stand-in has one queue for all GPUs of a process, so members would wait for each other.
        variables.update(
            STAND_IN_VALUES="1",
            STAND_IN_FREE_RETURNS="1",
            CUDA_MODULE_LOADING="EAGER",
            PYTEST_PLUGINS="tests.cuda.host_kernels",
        )
    run(name, ROOT / ".venv/bin/python", variables, tmp_path)
