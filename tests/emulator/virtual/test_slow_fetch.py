"""Tests that a replica rejoins even if its fetch takes longer than the catch-up window."""

import pytest

from faultinject import vocabulary as v
from ftruntime.protocol.catch_up_path import CatchUpPath
from ftruntime.protocol.orders import HALT_ROUNDS, HALTS

from .whole_job import run, settings_of

SLOW = {"catch_up": {"window": 4, "ranges": 64}, "timeouts": {"range": 30.0}}


def test_a_replica_whose_fetch_lasts_three_windows_still_rejoins():
    """It was outrun again and again. Now the others wait a little longer each time, and for no longer than a
    step that nothing disturbs may take: the checker looks."""
    ran = run(
        (v.Crash(rank=(2, 1), at=20.0),),
        steps=32,
        step_seconds=5.0,
        host_gbps=1.0,
        restart_seconds=10.0,
        overrides=SLOW,
    )
    assert ran.result.failures == []
    told = {what: [time for time, _, said, *_ in ran.notes if said == what] for what in ("outrun", "install")}
    assert len(told["outrun"]) == 2 and len(told["install"]) == 1
    assert len(ran.plans[-1]["contributors"]) == 3


def bounded(mode, steps_held, host_gbps, *faults, steps=24, **more):
    """Run a job whose catcher has room for the gradients of ``steps_held`` steps."""
    gradient_bytes = sum(settings_of().job_config().ftar.buckets)
    catch_up = {"ranges": 64, "held_bytes": steps_held * gradient_bytes, **more}
    overrides = {**SLOW, "catch_up": catch_up, "ftar": {"sums": "ftar" if mode == "zeros" else "ring"}}
    settings = {"steps": steps, "step_seconds": 5.0, "host_gbps": host_gbps, "restart_seconds": 10.0}
    faults = (v.Crash(rank=(2, 1), at=20.0), *faults)
    return run(faults, catch_up=mode, overrides=overrides, min_replicas=1, **settings)


@pytest.fixture
def most_held(monkeypatch):
    """A list with the most rounds whose gradients any catcher has held at once."""
    most, begin = [0], CatchUpPath.begin

    def counted(path, plan):
        begin(path, plan)
        most[0] = max(most[0], len(path.rounds))

    monkeypatch.setattr(CatchUpPath, "begin", counted)
    return most


def halts(ran):
    return {head[4] for head in ran.of("head") if head[8] and "fetches the state" in head[8]["reason"]}


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["tap", "zeros"])
@pytest.mark.parametrize("steps_held", [2, 4])
def test_a_replica_holds_no_more_bytes_than_it_may_and_still_rejoins(most_held, mode, steps_held):
    """The fetch takes three minutes, which is longer than delayed commits could make so few steps."""
    ran = bounded(mode, steps_held, 0.35)
    assert ran.result.failures == []
    assert most_held == [steps_held]
    assert [what for _, _, what, *_ in ran.notes if what in ("outrun", "install")] == ["outrun", "install"]
    assert len(ran.plans[-1]["contributors"]) == 3


def test_a_bound_that_the_fetch_does_not_reach_changes_nothing():
    assert bounded("zeros", 8, 10.0, steps=14).trace_hash == bounded("zeros", 0, 10.0, steps=14).trace_hash


@pytest.mark.slow
def test_the_others_stop_only_for_a_while_for_a_fetch_that_never_ends():
    ran = bounded("zeros", 3, 0.1, steps=30, fruitless=1)
    assert [name for name, found in ran.result.invariants.items() if found.first] in ([], ["convergence"])
    assert len(halts(ran)) == HALTS * (HALT_ROUNDS + 1), "the last round of a halt is closed at once"
    assert ran.result.steps_committed == 30


def test_the_others_go_on_if_the_replica_that_they_wait_for_dies():
    ran = bounded("zeros", 3, 0.35, v.Crash(rank=(2, 0), at=110.0))
    assert ran.result.failures == [] and len(ran.plans[-1]["contributors"]) == 3
