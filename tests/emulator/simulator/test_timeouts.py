"""Outages that outlast the default timeouts, which a real job would need minutes for."""

from itertools import pairwise

import pytest

from .jobs import check, fault, job, restarted, times_of


def longest_stall_s(outcome):
    return max(later - earlier for earlier, later in pairwise(times_of(outcome, "reaches step")))


@pytest.mark.parametrize("others", [[1, 2], ["store"], [1, 2, "store"]], ids=str)
def test_the_others_train_on_while_a_replica_is_cut_off_and_it_returns_without_a_restart(simulator, others):
    cut = fault("partition", groups=[[0], others], duration=100)
    outcome = check(simulator, job(cut, way="nodes", replicas=3, step_s=8, until=12))
    assert not restarted(outcome) and longest_stall_s(outcome) < 100


def test_a_host_that_is_stopped_past_its_lease_returns_without_a_restart(simulator):
    stop = fault("pause", host=[1, 0], duration=100)
    outcome = check(simulator, job(stop, way="nodes", replicas=2, ranks=2, step_s=10))
    assert not restarted(outcome) and longest_stall_s(outcome) < 100


@pytest.mark.slow
@pytest.mark.parametrize("target", [{"rank": [0, 0]}, {"rank": [0, 1]}, {"host": [0, 0]}], ids=str)
def test_the_only_replica_outlasts_a_short_freeze(simulator, target):
    freeze = fault("pause", duration=49, **target)
    assert not restarted(check(simulator, job(freeze, way="nodes", ranks=2, hosts=2, spares=1)))


def test_a_launcher_that_is_stopped_for_long_restarts_nothing(simulator):
    stop = fault("launcher_down", replica=0, duration=40)
    assert not restarted(check(simulator, job(stop, way="nodes", replicas=2, spares=1, step_s=8)))


@pytest.mark.parametrize(("silent_s", "is_replaced"), [(40, False), (200, True)])
def test_a_spare_replaces_the_only_holder_only_after_the_rollback_grace(simulator, silent_s, is_replaced):
    outcome = check(simulator, job(fault("pause", host=[0, 0], duration=silent_s), way="nodes", spares=1))
    assert bool(restarted(outcome)) == is_replaced


@pytest.mark.parametrize("crashed", [[1], [1, 2]], ids=str)
def test_crashes_do_not_double_the_timeout_of_a_hang_that_follows(simulator, crashed):
    later = [fault("crash", follows=True, at=0.1, rank=[replica, 0]) for replica in crashed]
    outcome = check(simulator, job(fault("hang", rank=[0, 0]), *later, replicas=1 + len(crashed)))
    assert 60 < longest_stall_s(outcome) < 65


def test_a_restart_that_hangs_before_it_joins_is_ended_although_its_replica_has_trained(simulator):
    hang = fault("hang_at_start", rank=[0, 0], point="compute.launch", step=6)
    assert times_of(check(simulator, job(hang)), "restart 2: running")


def test_kills_that_the_job_gets_past_never_use_up_its_retries(simulator):
    kills = [fault("crash", rank=[1, 0], point="compute.launch", step=step) for step in range(2, 50, 6)]
    assert len(times_of(check(simulator, job(*kills, replicas=2, until=52, step_s=8)), "submits")) == 1


def test_a_constant_batch_survives_the_loss_of_two_replicas_in_one_step(simulator):
    kills = fault("crash", rank=[1, 0]), fault("crash", follows=True, at=0.05, rank=[2, 0])
    assert restarted(check(simulator, job(*kills, replicas=3, settings={"batch": "constant"}))) == {1, 2}


@pytest.mark.slow
def test_a_finished_job_waits_no_longer_for_a_replica_whose_starts_have_often_hung(simulator):
    hangs = [fault("hang", follows=True, point="launcher.start", rank=[0, 0])] * 3
    outcome = check(simulator, job(*hangs, replicas=2, step_s=50, until=44))
    first_s, last_s = times_of(outcome, r"replica \d(, restart \d)?: done")
    assert last_s - first_s < 600


def test_a_replica_that_froze_before_the_last_step_is_restarted_and_fails_no_job(simulator):
    outcome = check(simulator, job(fault("pause", replica=1, duration=790), replicas=2))
    assert restarted(outcome) == {1} and len(times_of(outcome, "submits")) == 1


@pytest.mark.parametrize("is_preempted", [False, True])
def test_a_replica_that_raises_leaves_the_state_to_no_dead_one_that_has_a_lease(simulator, is_preempted):
    lost = fault("node_lost", rank=[0, 0], point="checkpoint.save", step=3)
    notice = [fault("notice", follows=True, at=0.0, seconds=30.0)] * is_preempted
    error = fault("out_of_memory", follows=True, at=0.0, rank=[1, 0])
    shape = {"way": "nodes", "replicas": 2, "step_s": 0.35, "settings": {"checkpoint_every": 2}}
    assert not times_of(check(simulator, job(lost, *notice, error, **shape)), "continues from")


@pytest.mark.slow
@pytest.mark.parametrize(("late_s", "status"), [(5, 0), (5000, -9)], ids=["slow", "frozen"])
def test_a_rank_may_finish_its_export_when_its_leader_has_failed_for_the_last_save(simulator, late_s, status):
    full = fault("disk_full", rank=[0, 0], duration=700)
    shape = {"script": "trainer", "replicas": 1, "ranks": 2, "until": 4, "requeues": False}
    first = check(simulator, job(full, **shape))
    export_s = times_of(first, "the script goes on")[0] - times_of(first, "submits")[0] + 0.2
    outcome = check(simulator, job(full, fault("pause", at=export_s, rank=[0, 1], duration=late_s), **shape))
    (leader_s,) = times_of(outcome, r"rank 0/0.0 +\[exits with 76")
    (other_s,) = times_of(outcome, rf"rank 0/1.0 +\[exits with {status}")
    assert 4 < other_s - leader_s < 1000 and times_of(outcome, r"launcher +\[exits with 3")


@pytest.mark.slow
def test_replicas_that_start_late_join_at_the_second_of_the_long_steps(simulator):
    times = {"step_s": 200.0, "save_s": 200.0, "start_s": 57.0, "seed": 4229769831}
    history = job(script="trainer", replicas=3, until=3, settings={"catch_up": {"mode": "zeros"}}, **times)
    outcome = check(simulator, history)
    assert times_of(outcome, "1 of 3 replicas hold step 1, catching up")
    assert times_of(outcome, "3 of 3 replicas hold step 2") and not times_of(outcome, "try 2")


@pytest.mark.parametrize("step_s", [14.0, 200.0])
@pytest.mark.parametrize("point", ["compute.launch", "compute.bucket"])
def test_survivors_with_unequal_shares_of_a_constant_batch_do_not_accuse_each_other(simulator, point, step_s):
    kill = fault("crash", rank=[1, 0], point=point, step=4)
    outcome = check(simulator, job(kill, replicas=3, until=8, step_s=step_s, settings={"batch": "constant"}))
    assert times_of(outcome, "2 of 3 replicas hold step 4, try 2") and not times_of(outcome, "try 3")
