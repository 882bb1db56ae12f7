"""The example with other sums than those of the ring: when a replica is killed, the others sum on."""

import pytest

from faultinject.checker import check
from tests.event_logs import whole_log
from tests.processes import Processes

from .running import ROOT, SMALL, end_equal, held

pytestmark = pytest.mark.slow

EXAMPLE = [str(ROOT / "examples/train_lm.py"), *SMALL, "--audit", "--samples", "2"]


def trained(folder, sums, replicas, steps, script=(), killed=True):
    """The job's entries for the checker, which finds nothing wrong in them."""
    with Processes(folder, FTHSDP_SUMS=sums) as job:
        options = ["--replicas", replicas, "--rest", 0.2, "--folder", folder]
        job.fthsdp("launch", *options, "--", *script, *EXAMPLE, "--steps", steps, "--save", folder / "p")
        if killed:
            job.until_printed("replica 1 step 0 ")
            job.crash(1, 0)
        assert job.statuses() == [0], job.output
    said = job.output
    assert "replica 0: done" in said and ("replica 1, restart 1: done" in said) == killed, said
    assert all(end_equal(folder / "p.0", folder / f"p.{other}") for other in range(1, replicas))
    log = whole_log(folder)
    result = check(log)
    assert result.ok, result.failures
    assert result.steps_committed == steps and result.invariants["gradient"].checked > 0
    return log


def contributors(log):
    """How many there were in each committed round."""
    return {len(e[8]["contributors"]) for e in log if e[0] == "head" and e[8] is not None}


def test_training_survives_a_kill_with_ftar_kernels_and_one_sided_writes(tmp_path):
    pytest.importorskip("triton", reason="pip install 'fthsdp[cuda]' brings Triton")
    pytest.importorskip("nixl", reason="pip install 'fthsdp[rdma]' brings nixl")
    log = trained(tmp_path, "ftar", replicas=3, steps=20, script=held(1, 2))
    assert {2, 3} <= contributors(log), "the two that were left have summed without the third"


def test_training_survives_a_kill_with_a_collective_library_and_device_memory(tmp_path):
    trained(tmp_path, "nccl", replicas=1, steps=4, script=["-m", "tests.ftruntime.train.far"], killed=False)
