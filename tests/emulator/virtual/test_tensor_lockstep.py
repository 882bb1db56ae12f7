"""Tests that with real tensors, rings in lockstep give the same trace as rings that run chunk by chunk."""

import pytest
import torch

from emulator.virtual.devices.tensor import TensorDevice
from emulator.virtual.emulation import Emulation
from faultinject import Phase, Schedule
from faultinject import vocabulary as v
from ftruntime.protocol.geometry import geometry
from tests.tools.device_suite.ring import run_ring

from .devices import BUCKETS, shared
from .kept_log import KeptLog
from .whole_job import settings_of

ROOT = "0" * 32


# -- whole jobs ------------------------------------------------------------------------------------


def lockstep(job):
    """As it comes."""


def alone(job):
    """Every position's ring runs chunk by chunk."""
    job.kernel.runner = job.kernel.run_each


def run(way, faults=(), **changes):
    """``faults``: a list of them, or "table"."""
    named = {"faults": "table", "mtbf_minutes": 1.0} if faults == "table" else {}
    settings = settings_of(fidelity="tensor", **{"bucket_mib": 1, **changes, **named})
    chosen = settings.load_faults() if named else Schedule(job=settings.shape(), faults=tuple(faults))
    log = KeptLog()
    job = Emulation(settings, chosen, log)
    way(job)
    job.run()
    log.close()
    return job, log


def compare(faults=(), **changes):
    """The job in lockstep, and its log, once it gave the trace that it gives otherwise."""
    job, log = run(lockstep, faults, **changes)
    assert run(alone, faults, **changes)[1].sums() == log.sums(), "a trace of each replica"
    return job, list(log.kept)


def kinds(log):
    return {entry[0] for entry in log}


CRASH = v.Crash(rank=(2, 1), at=50.0)
RETRY = v.Crash(rank=(1, 0), step=3, phase=Phase.FTAR)


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "seed"), [("tap", 1), ("zeros", 2)])
def test_lockstep_gives_the_same_trace_when_a_replica_returns(mode, seed):
    wide = {"ranks_per_replica": 5, "buckets": 2, "jitter": 0.1}
    _, log = compare([CRASH], catch_up=mode, steps=30, seed=seed, **wide)
    assert "installed" in kinds(log)
    assert [e for e in log if e[0] == "applied" and not e[6]], "it applied what others reduced"


@pytest.mark.slow
@pytest.mark.parametrize("retention", ["device", "host", "none"])
def test_lockstep_gives_the_same_trace_when_a_round_is_retried(retention):
    _, log = compare([RETRY], gradient_retention=retention, ranks_per_replica=4)
    assert ("reused" in kinds(log)) == (retention != "none")


@pytest.mark.slow
def test_lockstep_gives_the_same_trace_after_a_rollback_to_a_checkpoint():
    crashes = [v.Crash(host=(replica, 0), at=170.0) for replica in range(3)]
    _, log = compare(crashes, checkpoint_every=3, steps=15)
    assert [e for e in log if e[0] == "installed" and e[8] == "checkpoint"]


def test_lockstep_gives_the_same_trace_with_a_nan_gradient():
    _, log = compare([v.NanGradient(rank=(1, 2), at=30.0)], ranks_per_replica=4, steps=8)
    assert [e for e in log if e[0] == "crash" and "not a number" in e[5]]


def test_lockstep_gives_the_same_trace_with_a_flipped_gradient_bit():
    fault = v.CorruptGradient(rank=(1, 2), at=30.0)
    _, log = compare([fault], ranks_per_replica=4, steps=8)
    _, clean = run(lockstep, ranks_per_replica=4, steps=8)
    spoilt = {str(e[9:]) for e in log if e[0] == "computed"} - {
        str(e[9:]) for e in clean.kept if e[0] == "computed"
    }
    assert spoilt, "the sums of that position are others from then on"


@pytest.mark.slow
def test_lockstep_gives_the_same_trace_with_a_zombie():
    compare([v.Zombie(replica=0, delay=70.0, step=2, phase=Phase.VOTE)], steps=30)


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {"seed": 1},
        {"seed": 2, "catch_up": "zeros", "buckets": 3},
        {"seed": 3, "checkpoint_every": 4, "gradient_retention": "host", "jitter": 0.2},
        {"seed": 4, "gradient_retention": "none", "divisor": "replicas", "slots": 1},
    ],
)
def test_lockstep_gives_the_same_trace_under_drawn_faults(changes):
    job, _ = compare("table", replicas=4, ranks_per_replica=5, steps=25, **changes)
    assert job.faults_injected, "a run without a fault shows nothing here"


@pytest.mark.parametrize("members", [2, 3, 5])
def test_computing_tensor_sums_directly_equals_summing_chunk_by_chunk(members):
    """Floating point: the order of the ring matters to the last bit, and is kept."""
    shape = geometry(BUCKETS, members, 16, 2)
    grads = [torch.randn(64 * len(BUCKETS), dtype=torch.float64) for _ in range(members)]

    def exchanges():
        devices = [TensorDevice(r, 0, shared(), ROOT) for r in range(members)]
        return [d._exchange(shape, i, grads[i], True) for i, d in enumerate(devices)]

    one_by_one, worked_out, in_parts = exchanges(), exchanges(), exchanges()
    sent = run_ring(one_by_one, shape)
    shares = worked_out[0].shares(shape)
    for i, grad in enumerate(grads):
        shares.put(i, grad)
    for (i, number), data in sent.items():
        assert torch.equal(shares.passed(i, number), data)
    for a, b, c in zip(one_by_one, worked_out, in_parts, strict=True):
        b.finish(shape.finished_total, shares.totals())
        for count in range(1, shape.finished_total + 1):
            c.finish(count, shares.totals())
            assert c.done == count
        for other in (b, c):
            assert other.done == a.done and torch.equal(a.reduced(), other.reduced())
            assert all(torch.equal(a.finished(i), other.finished(i)) for i in range(shape.finished_total))
