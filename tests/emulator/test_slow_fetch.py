"""Tests that a replica rejoins even if its fetch takes longer than the catch-up window."""

from __future__ import annotations

from faultinject import vocabulary as v

from .whole_job import run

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
