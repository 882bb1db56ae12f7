"""Blocked calls, broken GPUs and hangs under a CUDA build of torch, on a stand-in for the driver."""

import ctypes
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from fthsdp.doctor import waiting_kernel
from ftruntime.health import gpu_health
from ftruntime.health.failure_record import BROKEN_GPU
from tests.ftruntime.launch import hangs
from tests.processes import FTHSDP, ROOT, Processes, free_port

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("stand_in")]


def results(stand_in, folder, *names):
    command = [sys.executable, Path(__file__).with_name("one_gpu.py"), *names]
    lines = subprocess.check_output(command, cwd=folder, env=os.environ | stand_in, timeout=400).splitlines()
    return [json.loads(line)[1] for line in lines]


def test_the_texts_of_errors_are_those_of_libcudart():
    text_of = ctypes.CDLL("libcudart.so.13").cudaGetErrorString
    text_of.restype = ctypes.c_char_p
    texts = {code: text_of(code).decode() for code in range(1000)}
    listed = gpu_health.HARDWARE_ERRORS | gpu_health.AMBIGUOUS_ERRORS
    assert listed.items() <= texts.items()
    for pattern, codes in (
        (gpu_health.HARDWARE_TEXT, {214, 220}),
        (gpu_health.GPU_ERROR_TEXT, {*listed, 53, 999}),  # 53 is an earlier launch failure
    ):
        assert {code for code, text in texts.items() if pattern.search(f"CUDA error: {text}")} == codes


def test_the_driver_is_asked_for_its_error_code_and_may_block(stand_in, tmp_path):
    kinds, python_ran_on = results(stand_in, tmp_path, "recorded_kinds", "blocked_query")
    assert kinds == [[False, "ValueError"], [True, "ValueError"], [True, "ValueError"], [True, BROKEN_GPU]]
    assert python_ran_on


def test_slots_take_the_place_of_torchs_cache_and_are_given_back(stand_in, tmp_path):
    ((free_mib, error),) = results(stand_in, tmp_path, "slots_on_a_full_gpu")
    assert free_mib == [156, 256] and "200 MiB" in error and "out of memory" in error


@pytest.mark.real_time
def test_the_doctor_passes_ftar_and_fails_two_planted_bugs(stand_in, tmp_path):
    names = ("doctor", "doctor_with_torchs_query", "doctor_with_a_kernel_that_stays")
    sound, freezing, staying = results(stand_in, tmp_path, *names)
    assert (sound[0], freezing[0], staying[0]) == ("ok", "failed", "failed")
    assert waiting_kernel.FREEZES in freezing[1] and waiting_kernel.STAYS in staying[1]


@pytest.mark.real_time
def test_broken_gpus_and_hangs_in_a_pipeline_are_attributed_to_their_hosts(tmp_path):
    faults = ["cuda-214-0-works:2", "cuda-719-79-waits:1", "backward:0", "objects:3", "driver:2"]
    found = hangs.run("fsdp+pp", faults, tmp_path, nccl=True)
    assert [one.verdict for one in found] == ["right"] * 5, found
    assert [one.host in one.excluded for one in found] == [True, True, False, False, False]


def test_the_tutorial_trains_on_a_host_whose_driver_is_too_old(stand_in, tmp_path):
    command = re.search(r"^.*fthsdp launch .*", (ROOT / "docs/tutorial.md").read_text(), re.M)[0]
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    variables, _, arguments = command.partition("fthsdp ")
    with Processes(tmp_path, **stand_in, STAND_IN_INIT_ERROR="35") as job:
        launcher = job.start("env", *variables.split(), *FTHSDP, *arguments.split(), "--steps=3")
        assert job.exit_status(launcher) == 0, job.output


def test_a_host_whose_cuda_cannot_start_fails_with_its_error_and_a_spare_replaces_it(stand_in, tmp_path):
    port = free_port()
    script = Path(__file__).with_name("nccl_job.py")
    with Processes(tmp_path, **stand_in, FTHSDP_TOKEN="the token of this test") as job:
        options = f"--replicas=1 --ranks=1 --ranks-per-node=1 --interface=lo --port={port}".split()
        job.fthsdp("launch", *options, f"--store-port={free_port()}")
        job.fthsdp("node", f"127.0.0.1:{port}", "--host", "a", "--", script, STAND_IN_INIT_ERROR="802")
        job.until_printed("has joined the launcher")  # or else b might join first, and get the replica
        job.fthsdp("node", f"127.0.0.1:{port}", "--host", "b", "--", script)
        job.until_printed("had 1")
    on_a, _, on_b = job.output.partition("starts on host b")
    assert re.search("cannot be initialised: .*802.*CUDA_VISIBLE_DEVICES=", on_a), job.output
    assert "had 1" not in on_a and "context on GPU 0" in on_b
