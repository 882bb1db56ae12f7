"""A returning replica that is late for the sums of one round gets them afterwards, and keeps its fetch."""

from itertools import pairwise

import pytest

from faultinject.vocabulary import BandwidthLoss, Crash, Partition, Pause

from .whole_job import run


@pytest.mark.slow
@pytest.mark.parametrize(("served", "away_s", "fetches"), [(0, 3.0, 2), (3, 3.0, 1), (1, 7.0, 2)])
def test_a_briefly_paused_catcher_gets_the_missed_sums_and_keeps_its_fetch(served, away_s, fetches):
    faults = [Crash(rank=(1, 1), at=40.0), Pause(rank=(1, 1), at=60.0, duration=away_s)]
    job = {"step_seconds": 2.0, "restart_seconds": 10.0, "host_gbps": 2.5, "steps": 55, "fold": True}
    ran = run(faults, overrides={"served_rounds": served}, **job)
    assert ran.result.failures == [] and [1, 2] in ran.plans[-1]["contributors"]
    assert min(2, sum(what == "fetching" for _, _, what, _, _ in ran.notes)) == fetches
    assert len({process.device.hbm.used for process in ran.emulation.processes.values()}) == 1, "none is kept"


def returning(fault, **settings):
    """Replica 1 crashes, and meets ``fault`` on its return. Returns the run, and replica 0's step times."""
    job = {"step_seconds": 2.0, "restart_seconds": 10.0, "host_gbps": 2.5, "steps": 50, "fold": True}
    ran = run([Crash(rank=(1, 1), at=40.0), fault], **job | settings)
    assert ran.result.failures == []
    applied = [at for at, replica, what, _, _ in ran.notes if (replica, what) == (0, "apply") and at > 52.0]
    return ran, [after - before for before, after in pairwise(applied)]


@pytest.mark.slow
@pytest.mark.parametrize("served", [1, 4])
def test_a_catcher_with_a_frozen_rank_delays_no_step(served):
    frozen = Pause(rank=(1, 1), at=60.0, duration=600.0)
    ran, steps_s = returning(frozen, steps=100, overrides={"served_rounds": served})
    assert max(steps_s) < 3.0 and [1, 3] in ran.plans[-1]["contributors"]


def test_a_catcher_that_no_contributor_reaches_delays_one_step():
    cut = Partition(groups=((0, 2), (1,)), at=60.0, duration=60.0)
    _, steps_s = returning(cut, overrides={"served_rounds": 1})
    assert sum(step_s > 3.0 for step_s in steps_s) == 1 and max(steps_s) < 23.0


@pytest.mark.slow
@pytest.mark.parametrize(("factor", "named"), [(1.5, 0), (1000.0, 1)])
def test_a_catcher_that_slows_the_ring_with_its_zeros_is_named_after_two_steps(factor, named):
    slow = BandwidthLoss(replica=1, factor=factor, at=45.0, duration=100.0)
    ran, _ = returning(slow, catch_up="zeros", overrides={"stragglers": "name"})
    notes = [(round, text) for _, _, what, round, text in ran.notes if what == "slowed"]
    assert len(notes) == named
    if named:
        joined = next(round for _, _, what, round, _ in ran.notes if what == "fetching")
        assert notes[0][0] == joined + 1 and "replica 1 " in notes[0][1]
