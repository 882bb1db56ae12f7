"""Replicas shrink and grow in real processes (``shrinking.py`` has the jobs and what must hold)."""

import subprocess
import sys

import pytest

from .running import ROOT


@pytest.mark.slow
def test_shrunk_replicas_train_the_same_model_or_refuse_to_start(tmp_path):
    names = ["fsdp", "tp", "other_heads", "habits"]
    subprocess.run(
        [sys.executable, "-m", "tests.ftruntime.train.shrinking", tmp_path, *names],
        cwd=ROOT,
        timeout=900,
        check=True,
    )


@pytest.mark.slow
@pytest.mark.parametrize("names", ["padded padded_export rounded", "unmasked normed scaled silent"])
def test_a_padded_group_trains_the_same_model_or_falls_back_to_a_divisor(tmp_path, names):
    command = [sys.executable, "-m", "tests.ftruntime.train.shrinking", tmp_path, *names.split()]
    subprocess.run(command, cwd=ROOT, timeout=900, check=True)


@pytest.mark.slow
def test_the_optimizer_skips_unused_parameters_of_shrunk_replicas_and_of_empty_shards(tmp_path):
    names = ["unused_beside_an_empty_rank", "unused_while_shrunk"]
    command = [sys.executable, "-m", "tests.ftruntime.train.shrinking", tmp_path, *names]
    subprocess.run(command, cwd=ROOT, timeout=900, check=True)
