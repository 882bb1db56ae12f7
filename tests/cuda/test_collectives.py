"""The back ends on collective libraries, under a CUDA build of torch."""

import os
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.real_time
def test_nccl_and_the_path_through_the_host_pass_the_conformance_suite(stand_in, tmp_path):
    # The members are threads of one process. They would wait for each other's kernels to load code or free
    # memory, and undo each other's changes to the environment.
    threads = {
        "CUDA_MODULE_LOADING": "EAGER",
        "STAND_IN_FREE_RETURNS": "1",
        "TORCH_NCCL_BLOCKING_WAIT": "1",
        "TORCH_NCCL_EXTRA_DUMP_ON_EXEC": "0",
    }
    suite = Path(__file__).with_name("collective_suite.py")
    command = [sys.executable, "-m", "pytest", "-qx", "--noconftest", "-p", "no:cacheprovider", suite]
    variables = os.environ | stand_in | threads | {"STAND_IN_VALUES": "1"}
    ran = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=900)
    # Only a back end that is loaded by its name can be killed in another process, and two tests are for CPUs.
    assert ran.returncode == 0 and "passed, 8 skipped" in ran.stdout, ran.stdout + ran.stderr
