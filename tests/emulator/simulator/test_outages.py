"""An outage costs its time once: when it is over, nothing waits for a timeout that it has started."""

from itertools import pairwise

import pytest

from .jobs import check, fault, job, restarted, times_of

pytestmark = pytest.mark.slow
HANG = fault("hang", rank=[0, 0], step=3, point="compute.launch")


@pytest.mark.parametrize(
    ("replicas", "mode", "duration"),
    [(2, "tap", 14), (2, "tap", 27), (2, "tap", 58), (3, "tap", 43), (3, "tap", 66), (3, "zeros", 36)],
)
def test_an_outage_of_one_host_stalls_the_others_once_and_it_trains_soon_after(
    simulator, replicas, mode, duration
):
    settings = {"served_rounds": 4, "catch_up": {"mode": mode}}
    outage = fault("link_flap", host=[1, 0], duration=duration)
    until = max(0, duration - 20) // 2 + 12
    history = job(outage, way="nodes", replicas=replicas, step_s=2, until=until, settings=settings)
    outcome = check(simulator, history)
    (stall_s,) = (b - a - 2 for a, b in pairwise(times_of(outcome, "reaches step")) if b - a > 3)
    assert stall_s < min(20.5, duration + 3) and not restarted(outcome)
    whole_s = times_of(outcome, f"{replicas} of {replicas} replicas hold")[-1]
    assert whole_s < times_of(outcome, " fault ")[0] + duration + 12


@pytest.mark.parametrize(
    "second",
    [{"kind": "launcher_killed"}, {"kind": "store_restart", "duration": 1}],
    ids=lambda one: one["kind"],
)
def test_a_hang_is_timed_from_its_start_although_the_launcher_has_lost_sight_of_it(simulator, second):
    outcome = check(simulator, job(HANG, fault(**second, at=50.0, follows=True), way="nodes", step_s=0.2))
    assert times_of(outcome, "restart 1: running")[0] < times_of(outcome, " fault ")[0] + 70


def test_a_finished_job_does_not_wait_for_a_hung_replica_that_its_launcher_has_adopted(simulator):
    faults = HANG, fault("launcher_killed", at=24.0, follows=True)
    outcome = check(simulator, job(*faults, way="nodes", replicas=2, step_s=0.2))
    assert times_of(outcome, r"launcher +\[exits with 0")[0] < times_of(outcome, " fault ")[0] + 70


@pytest.mark.parametrize(("until", "steps"), [(2, [0, 1]), (8, [0, 1, 2, 4, 5, 7])])
def test_the_goodput_counts_no_outage_of_the_store_although_most_steps_wait_for_one(simulator, until, steps):
    outages = (fault("store_away", point="leader.voted", step=step, duration=9) for step in steps)
    check(simulator, job(*outages, until=until, step_s=0.4))


def test_go_back_does_not_wait_for_the_save_of_a_later_step(simulator):
    order = fault("order", point="compute.launch", step=3, replica=0, order="go_back")
    history = job(order, save_s=40, settings={"checkpoint_every": 2}, script="trainer", until=5)
    outcome = check(simulator, history)
    assert times_of(outcome, "continues from step")[0] < times_of(outcome, " fault ")[0] + 5


def test_a_start_does_not_wait_for_a_writer_of_the_initial_state_that_has_lost_the_storage(simulator):
    for replica in (0, 1):  # either may be the writer
        outage = fault("checkpoint_unreadable", at=4.0, replica=replica, duration=4.0)
        outcome = check(simulator, job(outage, script="trainer", way="nodes", replicas=2, save_s=4, until=3))
        assert times_of(outcome, "2 of 2 replicas hold")[0] < 20


def test_a_slow_writer_of_the_initial_state_is_the_only_one(simulator):
    outcome = check(simulator, job(script="trainer", replicas=2, save_s=25, until=1))
    assert times_of(outcome, "waits while another writes")  # after 20 s


def test_a_replica_that_awaits_the_initial_state_outlasts_a_brief_error_of_the_storage(simulator):
    full = fault("disk_full", at=30.5, rank=[1, 0], duration=2.0)  # when it wants to write in its turn
    history = job(full, script="trainer", replicas=2, save_s=40, until=1, habits=["frozen", "unseeded"])
    assert not times_of(check(simulator, history), "cannot share")


def test_a_life_that_was_given_up_saves_what_it_trains_before_its_nodes_hear_of_that(simulator):
    cut = fault("partition", point="prepared", groups=[[0], ["store"]], duration=21.0)
    hosts = {"way": "nodes", "ranks": 2, "hosts": 2, "spares": 1}
    outcome = check(simulator, job(cut, **hosts, step_s=0.66, save_s=0.05, seed=682034750))
    assert times_of(outcome, "reaches step 1")[0] < times_of(outcome, "restart 1: running")[0]
