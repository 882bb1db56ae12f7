"""Gradients leave the memory of torch's CUDA graphs. Only real GPUs also compute the weights."""

import json
import re
import sys
from pathlib import Path

import pytest

from tests.processes import Processes

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("way", ["compiled", "callables"])
def test_a_graphed_model_that_begins_to_accumulate_keeps_its_gradients(gpus, tmp_path, way):
    with Processes(tmp_path, **gpus, TORCHINDUCTOR_COMPILE_THREADS="1") as job:
        job.patience_s = 600.0
        job.start(sys.executable, Path(__file__).with_name("graphs_job.py"), way)
        assert job.statuses() == [0], job.diagnosis()
    found = json.loads(re.search(r"^result (.*)", job.output, re.M)[1])
    assert found["replays"] >= 16 and all(found["returned"][-8:]) and not any(found["kept"])
    assert "libcuda" in job.variables.get("LD_PRELOAD", "") or found["distance"] < 1e-5
