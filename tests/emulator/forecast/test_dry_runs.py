"""A forecast takes a job as its dry run saw it, in drawn layouts, and carries that over to another size."""

import json
from pathlib import Path
from random import Random

import pytest
from pytest import approx

from emulator.forecast.capacity import gpu_memory, host_memory
from emulator.forecast.job import GIB
from emulator.forecast.job_file import read_job
from emulator.forecast.sizes import checkpoint_bytes, sizes
from tests.processes import Processes

pytestmark = [pytest.mark.slow, pytest.mark.forks]
PROGRAM = Path(__file__).with_name("laid_out_program.py")
# The dimensions that have several ranks. A job grows in the first.
LAYOUTS = ["dp_replicate", "dp_shard", "dp_replicate dp_shard", "dp_shard tp", "dp_replicate dp_shard tp"]


def dry_run(folder, width, frozen, dims):
    folder.mkdir()
    ranks = dims["dp_replicate"] * dims["dp_shard"] * dims["tp"]
    size = ["--mock-gpu=h100:8", "--replicas=2", f"--ranks={ranks}", "--fold", "--folder=dry"]
    with Processes(folder) as job:
        job.fthsdp("run", *size, "--", PROGRAM, width, frozen, *(f"{k}={n}" for k, n in dims.items()))
        assert job.statuses() == [0], job.diagnosis()
    return ranks, json.loads((folder / "dry/planning.json").read_text())


@pytest.mark.parametrize(
    "layout", [pytest.param(each, marks=pytest.mark.nightly) for each in LAYOUTS[1:]] + LAYOUTS[:1]
)
def test_both_tools_agree_on_a_drawn_layout(tmp_path, layout):
    draw = Random(layout)
    dims = {
        name: draw.choice([2, 4, 8]) if name in layout else 1 for name in ("dp_replicate", "dp_shard", "tp")
    }
    width, frozen = 1024 * draw.randint(8, 24), draw.randrange(3)
    grown = dims | {layout.split()[0]: 2 * dims[layout.split()[0]]}
    for name, each in (("own", dims), ("larger", grown)):
        ranks, seen = dry_run(tmp_path / name, width, frozen, each)
        job = read_job(tmp_path / "own/dry", settings=[f"layout.ranks_per_replica={ranks}", "model.step=1s"])
        assert job.model.parameters == 4 * width**2
        assert checkpoint_bytes(job) == approx((16 + 8 * (4 - frozen)) * width**2, rel=0.001)
        assert sizes(job)[:2] == approx((seen["state_bytes"], seen["gradient_bytes"]), rel=0.05)
        assert gpu_memory(job).used * GIB == approx(seen["needed_bytes"], rel=0.05)
        assert host_memory(job).used * GIB == approx(seen["host_needed_bytes"], rel=0.05)
        assert job.runtime.checkpoint_every == 600
