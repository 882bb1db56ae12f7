"""The rules for restarting, giving up, shrinking and growing, without processes."""

import random

import pytest

from ftruntime.health.failure_record import FailureRecord
from ftruntime.health.step_count import StepCount
from ftruntime.launch.rules.failure import Ended, Failure
from ftruntime.launch.rules.supervisor import Backoff, Limits, ProcessState, Supervisor
from tests.ftruntime.protocol.builders import head_at, job

BROKEN_GPU = Failure("uncorrectable ECC", Ended.ERROR, node="a", gpu_error=True)
BAD_SCRIPT = Failure("ImportError", Ended.ERROR, node="a")


def supervisor(tries=2):
    return Supervisor([0, 1], Backoff(1.0, 1.0, 300.0), Limits(tries))


def live(made, replica, end, registered=False, seconds=1.0, missing=()):
    """Run one life that fails, and return the verdict."""
    made.started(replica, 0.0, missing)
    if registered:
        made.registered(replica, 1)
    made.failed(replica, end, seconds)
    return made.gone(replica)


def test_a_broken_gpu_at_the_start_costs_its_node_and_never_the_replica():
    made = supervisor()
    made.started(1, 0.0)
    verdicts = [live(made, 0, BROKEN_GPU._replace(node=node)) for node in "aabbcc"]
    assert [verdict.bad_node for verdict in verdicts] == ["", "a", "", "b", "", "c"]
    assert made[0].state is ProcessState.RESTING


def test_a_script_that_fails_in_every_replica_is_given_up_and_no_node_is_blamed():
    made = supervisor()
    live(made, 1, BAD_SCRIPT._replace(node="b"))
    made.started(1, 0.0)
    last = [live(made, 0, BAD_SCRIPT) for _ in range(2)][-1]
    assert (last.state, last.bad_node) == (ProcessState.AWAY, "")


@pytest.mark.parametrize("seconds", [1.0, 100.0])
@pytest.mark.parametrize("node", ["", "a"])
@pytest.mark.parametrize(("failures", "has_joined"), [(0, False), (3, False), (4, True)])
def test_a_script_that_starts_elsewhere_is_retried_with_a_backoff(failures, has_joined, node, seconds):
    made, rests_s = supervisor(tries=5), []
    for _ in range(failures):
        live(made, 1, BAD_SCRIPT)
    made.started(1, 0.0)
    if has_joined:
        made.registered(1, 1)
    for _ in range(20):
        verdict = live(made, 0, BAD_SCRIPT._replace(node=node), seconds=seconds)
        assert (verdict.state, verdict.bad_node) == (ProcessState.RESTING, "")
        rests_s.append(made.next_rest_s(0, seconds))
    assert rests_s == sorted(rests_s) and rests_s[-1] == 300


@pytest.mark.parametrize("seconds", [1.0, 100.0])
@pytest.mark.parametrize("tries", [1, 2, 5])
def test_a_script_that_fails_everywhere_gets_no_further_start(tries, seconds):
    made, end = supervisor(tries), BAD_SCRIPT._replace(node="a" if tries > 1 else "")
    for _ in range(tries):
        made.started(1, 0.0)
        live(made, 0, end, seconds=seconds)
        made.failed(1, end, seconds)
        made.gone(1)
    assert made[0].state is made[1].state is ProcessState.AWAY


def test_with_one_try_a_replica_gets_another_node_until_the_others_fail_too():
    made = supervisor(tries=1)
    made.started(1, 0.0)
    assert live(made, 0, BAD_SCRIPT).state is ProcessState.RESTING
    made.started(0, 1.0)
    for replica in (1, 0):
        assert made.failed(replica, BAD_SCRIPT, 2.0).state is ProcessState.AWAY


def test_an_earlier_failure_of_another_replica_does_not_acquit_a_host_that_always_fails():
    made = supervisor()
    live(made, 1, BAD_SCRIPT._replace(node="b"))
    made.started(1, 0.0)
    made.registered(1, 1)
    acquitted = []
    for _ in range(3):
        live(made, 0, BAD_SCRIPT)
        made.blamed(0, ["a"])
        acquitted.append(len(made.acquit()))
    assert acquitted == [1, 0, 0]
    assert len(made.acquit(passed=0, nodes=["a"])) == 2


def test_a_replica_that_waits_for_another_gpu_until_the_end_has_not_failed():
    made = supervisor()
    made.started(1, 0.0)
    live(made, 0, BROKEN_GPU), live(made, 0, BROKEN_GPU)
    assert made.stop_waiting(0, now=0.0) is None
    made.gone(1)
    assert made.stop_waiting(0, now=0.0).state is ProcessState.DONE


def test_replica_0_is_awaited_for_the_export_if_none_has_joined_the_stored_job():
    made = supervisor()
    made.see_head(head_at(job(), 0), now=0.0)
    made.started(1, 0.0)
    live(made, 0, BROKEN_GPU), live(made, 0, BROKEN_GPU)
    made.gone(1)
    assert made.stop_waiting(0, now=0.0) is None


def test_a_gpu_error_that_the_job_does_not_get_past_is_never_blamed_on_the_node():
    made = supervisor()
    made.started(1, 0.0)
    end = BROKEN_GPU._replace(record=FailureRecord(3, "RuntimeError", "CUDA error"))
    verdict = [live(made, 0, end, registered=True) for _ in range(2)][-1]
    assert (verdict.state, verdict.bad_node) == (ProcessState.AWAY, "")


def test_a_revived_replica_gets_all_its_tries_again():
    made = supervisor()
    end = Failure("OSError", Ended.ERROR, record=FailureRecord(40, "OSError", "no such folder"))
    for _ in range(2):
        assert not made.revive(0)
        assert [live(made, 0, end).state for _ in range(2)] == [ProcessState.RESTING, ProcessState.AWAY]
        assert made.revive(0)


def test_after_two_failed_shrunk_lives_one_whole_life_is_tried():
    made = supervisor()
    for _ in range(2):
        assert not made.shrink_refusal(0)
        assert live(made, 0, BAD_SCRIPT, missing=(1,)).state is ProcessState.RESTING
    assert made.shrink_refusal(0)
    live(made, 0, BROKEN_GPU)
    assert not made.shrink_refusal(0)


def test_replicas_grow_one_at_a_time_and_after_those_that_restart():
    made = supervisor()
    made.started(0, 0.0, (1,))
    assert not made.may_grow(0)
    made.started(1, 0.0, (1,))
    made.set_growing(1, True)
    assert not made.may_grow(0)
    made.failed(1, Failure("it grows", Ended.LEFT), 1.0)
    made.gone(1)
    made.placed(1)
    assert made.may_grow(0)


def test_a_replica_that_has_worked_once_is_never_given_up_for_failures_without_a_place():
    chance = random.Random(0)
    made = supervisor()
    live(made, 0, Failure("killed", Ended.KILLED), registered=True, seconds=100.0)
    for _ in range(2000):
        end = Failure("failed", chance.choice(list(Ended)), lost_gpu=chance.random() < 0.3)
        verdict = live(made, 0, end, chance.random() < 0.5, chance.random() * 60, chance.choice([(), (1,)]))
        assert verdict.state is ProcessState.RESTING and 1.0 <= made.next_rest_s(0, 1.0) <= 300.0


def test_by_default_only_a_second_short_life_in_a_row_waits():
    supervisor = Supervisor([0], Backoff(1.0, 1.0, 300.0, first_is_free=True), Limits(0))
    rests = []
    for lasted_s in (1.0, 1.0, 1.0, 100.0, 1.0):
        supervisor.started(0, 0.0)
        supervisor.failed(0, Failure("killed", Ended.KILLED), lasted_s)
        supervisor.gone(0)
        rests.append(supervisor.next_rest_s(0, lasted_s))
    assert rests == [0.0, 1.0, 2.0, 0.0, 0.0]


def test_short_phases_of_a_script_are_neither_delayed_nor_given_up():
    made = Supervisor([0], Backoff(1.0, 1.0, 300.0, first_is_free=True), Limits(2, max_restarts=0))
    for _ in range(12):
        verdict = live(made, 0, Failure("it begins the next phase", Ended.PHASE_OVER), registered=True)
        assert (verdict.state, made.next_rest_s(0, 1.0)) == (ProcessState.RESTING, 0.0)


def test_only_a_job_that_cannot_train_gives_up_waiting_for_hosts():
    made = supervisor()
    made.lacks_hosts(1, 0.0)
    assert not made.cannot_go_on(2, 1e6), "its first hosts may wait in a queue"
    live(made, 0, Failure("lost", Ended.KILLED, lost_host=True), seconds=1e6)
    assert [bool(made.cannot_go_on(2, 1e6 + seconds)) for seconds in (599, 601)] == [False, True]
    assert not made.cannot_go_on(1, 2e6)


@pytest.mark.parametrize(("seconds", "state"), [(60, ProcessState.RESTING), (3600, ProcessState.AWAY)])
def test_a_script_whose_steps_are_not_seen_survives_only_the_preemption_of_its_start(seconds, state):
    made = Supervisor([0], Backoff(1.0, 1.0, 300.0), Limits(is_plain=True))
    assert live(made, 0, Failure("lost", Ended.KILLED, lost_host=True), seconds=seconds).state is state


@pytest.mark.parametrize(("is_watched", "state"), [(True, ProcessState.RESTING), (False, ProcessState.AWAY)])
def test_a_script_that_fails_before_any_step_is_restarted_if_its_files_can_be_guarded(is_watched, state):
    made = Supervisor([0], Backoff(1.0, 1.0, 300.0), Limits(is_plain=True))
    made.started(0, 0.0)
    made.see_steps(0, StepCount(is_watched=is_watched))
    assert made.failed(0, Failure("exited with 1", Ended.ERROR), 5.0).state is state
