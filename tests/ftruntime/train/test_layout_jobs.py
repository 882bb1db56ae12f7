"""Parallel replicas in real processes, with a kill. The benchmarks compare, and exit 1 on a difference."""

import subprocess
import sys

import pytest

from .running import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def benchmark(command):
    done = subprocess.run([sys.executable, "-m", *command.split()], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_parallel_layouts_match_a_single_process_through_a_kill_and_a_layout_change():
    output = benchmark("benchmarks.training.layouts pp,tp fsdp,ep --kills 1 --then cp")
    assert output.count("1 kills; replicas equal: True; bits of the undisturbed run: True") == 2
    assert output.count("resumed as cp") == 2


@pytest.mark.titan
def test_torchtitan_with_experts_keeps_its_loss_curve_through_a_kill():
    assert "4 steps, 1 kills" in benchmark("benchmarks.training.titan deepseek_v3,fsdp,ep --wait")
