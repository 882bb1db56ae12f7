"""A returning replica that is late for the sums of one round gets them afterwards, and keeps its fetch."""

from __future__ import annotations

from itertools import pairwise

import pytest

from faultinject.vocabulary import Crash, Pause

from .whole_job import run


@pytest.mark.parametrize(("served", "away_s", "fetches"), [(0, 3.0, 2), (3, 3.0, 1), (1, 7.0, 1)])
def test_a_briefly_paused_catcher_gets_the_missed_sums_and_keeps_its_fetch(served, away_s, fetches):
    faults = [Crash(rank=(1, 1), at=40.0), Pause(rank=(1, 1), at=60.0, duration=away_s)]
    job = {"step_seconds": 2.0, "restart_seconds": 10.0, "host_gbps": 2.5, "steps": 55, "fold": True}
    ran = run(faults, overrides={"served_rounds": served}, **job)
    assert ran.result.failures == [] and [1, 2] in ran.plans[-1]["contributors"]
    assert min(2, sum(what == "fetching" for _, _, what, _, _ in ran.notes)) == fetches
    assert len({process.device.hbm.used for process in ran.emulation.processes.values()}) == 1, "none is kept"


@pytest.mark.parametrize(("served", "delayed"), [(0, 0), (1, 4)])
def test_a_catcher_with_a_frozen_rank_is_awaited_like_a_slow_one_until_it_is_restarted(served, delayed):
    faults = [Crash(rank=(1, 1), at=40.0), Pause(rank=(1, 1), at=60.0, duration=600.0)]
    job = {"step_seconds": 2.0, "restart_seconds": 10.0, "host_gbps": 2.5, "steps": 120, "fold": True}
    ran = run(faults, overrides={"served_rounds": served}, **job)
    assert ran.result.failures == [] and [1, 3] in ran.plans[-1]["contributors"]
    applied = [at for at, replica, what, _, _ in ran.notes if (replica, what) == (0, "apply") and at > 58.0]
    steps_s = [after - before for before, after in pairwise(applied)]
    assert sum(step_s > 3.0 for step_s in steps_s) == delayed and max(steps_s) < 23.0
