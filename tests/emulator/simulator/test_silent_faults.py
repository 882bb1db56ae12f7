"""Hangs, freezes, outages and long steps, with the default timeouts."""

import re
from itertools import pairwise

import pytest

from .jobs import check, fault, job, restarted, times_of

pytestmark = pytest.mark.slow
ZEROS = {"catch_up": {"mode": "zeros"}}
TWO_HOSTS = {"way": "nodes", "ranks": 2, "hosts": 2, "step_s": 5}
ROLLBACK = "the job rolls back"


def stuck(kind, rank, **onset):
    return (
        fault("hang", rank=rank, **onset)
        if kind == "hang"
        else fault("pause", rank=rank, duration=3000, **onset)
    )


def restart_s(outcome, number=1):
    return times_of(outcome, f"restart {number}: running")[0] - times_of(outcome, " fault ")[number - 1]


def stalls_s(outcome, step_s):
    gaps = (later - earlier - step_s for earlier, later in pairwise(times_of(outcome, "reaches step")))
    return [gap for gap in gaps if gap > 2]


def goodput(outcome):
    return float(re.findall(r"goodput ([\d.]+)%", "\n".join(outcome.log))[-1])


@pytest.mark.parametrize("position", [0, 1])
@pytest.mark.parametrize("kind", ["hang", "freeze"])
def test_the_only_replica_is_restarted_within_90_s_and_saves_unless_it_is_frozen(simulator, kind, position):
    shape = TWO_HOSTS | {"step_s": 10, "save_s": 5, "until": 4}
    outcome = check(simulator, job(stuck(kind, [0, position]), **shape))
    assert restart_s(outcome) < 90
    assert bool(times_of(outcome, ROLLBACK)) == (kind == "freeze")
    assert times_of(outcome, f"attributed to host .* rank {position} of replica 0 ")


@pytest.mark.parametrize("settings", [{}, ZEROS], ids=["tap", "zeros"])
@pytest.mark.parametrize(("kind", "position"), [("hang", 1), ("freeze", 0), ("freeze", 1)])
def test_the_survivor_of_a_stuck_replica_stalls_once(simulator, kind, position, settings):
    shape = {"replicas": 2, "ranks": 2, "step_s": 10, "settings": settings, "until": 10}
    outcome = check(simulator, job(stuck(kind, [1, position]), **shape))
    (stall_s,) = stalls_s(outcome, 10)
    assert stall_s < 21 and restart_s(outcome) < 90 and restarted(outcome) == {1}


@pytest.mark.parametrize("kind", ["hang", "freeze"])
def test_a_stuck_replica_stays_out_of_the_ring_after_its_penalty(simulator, kind):
    settings = {"catch_up": {"mode": "zeros", "window": 3}, "chain_limit": 6}
    outcome = check(simulator, job(stuck(kind, [1, 0]), replicas=2, step_s=0.2, settings=settings, until=50))
    assert len(stalls_s(outcome, 0.2)) == 1


@pytest.mark.parametrize("script", ["driver", "trainer"])
def test_a_replica_whose_loader_was_stuck_for_many_rounds_returns_without_a_restart(simulator, script):
    wait = fault("loader_stuck", rank=[1, 0], duration=40)
    outcome = check(simulator, job(wait, script=script, replicas=2, step_s=0.5, settings=ZEROS, until=60))
    assert not restarted(outcome) and times_of(outcome, r"round [4-6]\d: 2 of 2 replicas")


@pytest.mark.parametrize("kill_s", [0.3, 19.0])
def test_a_kill_during_a_freeze_does_not_make_the_survivor_wait_for_the_frozen_replica(simulator, kill_s):
    kill = fault("crash", follows=True, at=kill_s, replica=1)
    outcome = check(simulator, job(stuck("freeze", [0, 0]), kill, replicas=3))
    assert sum(stalls_s(outcome, 1)) < kill_s + 11


def test_a_constant_batch_that_lacks_a_replica_waits_no_longer_for_a_hang(simulator):
    absent = fault("hang_at_start", rank=[2, 0])
    hang = stuck("hang", [1, 0], follows=True, at=2.2)
    shape = {"replicas": 3, "step_s": 0.5, "until": 12, "settings": {"batch": "constant"}}
    outcome = check(simulator, job(absent, hang, **shape))
    assert max(stalls_s(outcome, 1)) < 22


def test_a_hang_at_a_later_step_is_ended_as_early_as_the_first(simulator):
    hangs = [stuck("hang", [0, 0], point="compute.launch", step=step) for step in (2, 5)]
    assert restart_s(check(simulator, job(*hangs)), number=2) < 90


def test_a_trainer_saves_before_its_early_restart(simulator):
    outcome = check(simulator, job(stuck("hang", [0, 1]), script="trainer", ranks=2, until=4))
    assert restart_s(outcome) < 90 and not times_of(outcome, ROLLBACK)


@pytest.mark.parametrize("step_s", [70, 200])
def test_long_steps_fail_no_round_and_count_as_goodput(simulator, step_s):
    outcome = check(simulator, job(replicas=2, step_s=step_s, until=4))
    first_s = times_of(outcome, "reaches step 1")[0]
    assert goodput(outcome) > 98 and not restarted(outcome)
    assert all(at_s < first_s for at_s in times_of(outcome, "waits for|has seen no step"))


@pytest.mark.parametrize("settings", [{}, ZEROS], ids=["tap", "zeros"])
def test_replicas_with_long_steps_train_together_again_after_a_kill(simulator, settings):
    outcome = check(simulator, job(fault("crash", rank=[1, 0]), replicas=2, step_s=90, settings=settings))
    assert goodput(outcome) > 80 and not times_of(outcome, "in backoff, it waits")


def test_a_last_save_may_take_longer_than_any_before(simulator):
    slow = fault("disk_slow", seconds=20, duration=100)
    error = fault("out_of_memory", follows=True, at=0.0, rank=[0, 1])
    assert not times_of(check(simulator, job(slow, error, ranks=2)), f"{ROLLBACK}|is not saved")


def test_a_rollback_does_not_wait_for_a_dead_replica(simulator):
    faults = fault("hang_at_start", rank=[1, 0]), fault("crash", follows=True, at=0.0, rank=[0, 0])
    outcome = check(simulator, job(*faults, replicas=2))
    assert times_of(outcome, ROLLBACK)[0] - times_of(outcome, " fault ")[0] < 15


@pytest.mark.parametrize(("outage_s", "spares"), [(45, 1), (200, 0)])
def test_the_only_copy_outlasts_an_outage_of_one_host(simulator, outage_s, spares):
    outage = fault("link_flap", host=[0, 0], duration=outage_s)
    assert not restarted(check(simulator, job(outage, spares=spares, until=4, **TWO_HOSTS)))


def test_the_only_copy_is_kept_unless_spares_can_replace_all_of_its_silent_hosts(simulator):
    cut = fault("partition", groups=[[0], ["store"]], duration=150)
    assert not restarted(check(simulator, job(cut, spares=1, until=4, **TWO_HOSTS)))


def test_a_spare_replaces_one_silent_host_of_the_only_copy_within_a_minute(simulator):
    outage = fault("link_flap", host=[0, 0], duration=300)
    assert restart_s(check(simulator, job(outage, spares=1, until=4, **TWO_HOSTS))) < 60


@pytest.mark.parametrize("outage_s", [55, 70])
def test_a_replica_that_returns_from_an_outage_does_not_stall_the_ring_again(simulator, outage_s):
    outage = fault("link_flap", host=[0, 0], duration=outage_s, point="compute.bucket", step=2)
    outcome = check(simulator, job(outage, way="nodes", replicas=2, step_s=4, until=24, settings=ZEROS))
    assert len(stalls_s(outcome, 4)) == 1 and not restarted(outcome)


def test_no_host_is_blamed_for_an_outage_of_all(simulator):
    outage = fault("link_flap", building=0, duration=150, at=14.0)
    outcome = check(simulator, job(outage, spares=1, until=4, settings={"checkpoint_every": 1}, **TWO_HOSTS))
    assert not restarted(outcome) and not times_of(outcome, "attributed to host")


def test_a_host_that_has_rebooted_is_not_awaited(simulator):
    assert restart_s(check(simulator, job(fault("crash", host=[0, 0]), way="nodes"))) < 25


def test_a_round_ends_as_soon_as_the_launcher_has_given_up_a_silent_host(simulator):
    outcome = check(simulator, job(fault("crash", host=[1, 0]), way="nodes", replicas=3, spares=1))
    assert sum(stalls_s(outcome, 1)) < 13


def test_check_accepts_a_rollback_after_a_partition_that_outlasts_its_grace(simulator):
    cut = fault("partition", groups=[[0, 1], ["store"]], duration=300)
    assert times_of(check(simulator, job(cut, way="nodes", replicas=2, spares=1, until=4)), ROLLBACK)


def test_a_restart_that_freezes_before_it_joins_is_ended_within_90_s(simulator):
    frozen = stuck("freeze", [0, 0], follows=True, point="launcher.start")
    assert restart_s(check(simulator, job(fault("crash", rank=[0, 0]), frozen)), number=2) < 90


@pytest.mark.parametrize("settings", [{}, ZEROS], ids=["tap", "zeros"])
def test_a_replica_that_replays_more_slowly_than_the_other_trains_returns(simulator, settings):
    shape = {"replicas": 2, "fetch_s": 3, "replay_s": 2.5, "settings": settings, "until": 30}
    outcome = check(simulator, job(fault("crash", rank=[1, 0]), **shape))
    assert times_of(outcome, "replays updates more slowly") and times_of(outcome, "replica 1 recovered in")


def test_the_only_survivor_is_not_taken_for_stalled_when_the_other_returns_within_its_step(simulator):
    pause = fault("evaluation", replica=0, duration=3)
    shape = {"script": "trainer", "replicas": 2, "step_s": 7, "until": 7}
    outcome = check(simulator, job(pause, settings={**ZEROS, "ftar": {"sums": "ftar"}}, **shape))
    assert times_of(outcome, "try 2") and not times_of(outcome, "try 3")


def test_replicas_renew_at_once_the_leases_that_the_store_has_lost(simulator):
    assert sum(stalls_s(check(simulator, job(fault("store_empty"), replicas=2)), 1)) < 10


def test_a_long_evaluation_of_the_only_replica_is_not_reported_as_a_wait(simulator):
    pause = fault("evaluation", replica=0, duration=40)
    outcome = check(simulator, job(pause, script="trainer", step_s=3.0, until=5))
    assert not times_of(outcome, "has seen no step")
