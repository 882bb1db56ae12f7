"""Emulated jobs whose all-reduce runs beside the protocol, as on GPUs."""

import pytest

from faultinject.vocabulary import Crash, Drain, Phase
from ftruntime.protocol.errors import ConfigError
from tests.tools.explore import Bounds, explore

from .test_folding import both
from .whole_job import run, settings_of

FTAR = {"overrides": {"ftar": {"sums": "ftar"}, "served_rounds": 1}, "restart_seconds": 30.0}
KILL = Crash(rank=(1, 1), step=2, phase=Phase.FTAR)


@pytest.mark.parametrize("catch_up", ["zeros", "tap"])
@pytest.mark.parametrize("fidelity", ["fingerprint", pytest.param("tensor", marks=pytest.mark.slow)])
def test_a_replica_that_dies_in_the_all_reduce_trains_again(catch_up, fidelity):
    result = run([KILL], catch_up=catch_up, fidelity=fidelity, **FTAR).result
    assert result.ok and result.evidence.aborts and result.evidence.recoveries == 1


@pytest.mark.slow
def test_folding_and_running_ahead_change_nothing():
    faults = [Crash(rank=(1, 9), at=50.0), Crash(rank=(2, 14), at=350.0)]
    job = {"ranks_per_replica": 17, "fan_out": 2, "steps": 22, "catch_up": "zeros", **FTAR}
    folded, unfolded = both(faults, window=1, **job)
    assert folded.result.ok and folded.of("refold")
    assert run(faults, careful=True, **job).trace_hash == unfolded.trace_hash


def test_replicas_that_are_all_preempted_save_first_and_lose_no_step():
    faults = [Drain(replica=replica, at=90.0, duration=10.0, sigterm=True) for replica in range(3)]
    ran = run(faults, checkpoint_every=100, **FTAR)
    assert ran.result.ok and ran.of("checkpoint") and len(ran.of("exit")) == 3 and not ran.result.lost_steps


@pytest.mark.parametrize("ftar", [{"sums": "nccl"}, {"sums": "ftar", "wire_dtype": "bfloat16"}])
def test_an_all_reduce_without_a_model_is_refused(ftar):
    with pytest.raises(ConfigError, match="is not emulated"):
        settings_of(overrides={"ftar": ftar})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "mode"), [("training", "zeros"), ("returning", "zeros"), ("returning", "tap")]
)
def test_no_order_of_events_around_a_crash_breaks_it(start, mode):
    bounds = Bounds(sums="ftar", start=start, mode=mode, rounds=1, lost_answers=0, timers=0, max_states=3000)
    report = explore(bounds)
    assert report.violation is None and report.states > 100
