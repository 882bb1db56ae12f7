"""Healthy waits that look like hangs, hangs that allow no save, and raised timeouts."""

import re
from itertools import pairwise

import pytest
from msgspec.structs import replace

from .jobs import check, fault, job, restarted, times_of

pytestmark = pytest.mark.slow
ROLLBACK = "the job rolls back"
RESTART = r"restart [1-9]\d*: running"
AS_ON_GPUS = {"stragglers": "ease", "catch_up": {"mode": "zeros"}}


def wait(seconds, *traits, step=2, rank=(0, 0)):
    return fault("loader_stuck", rank=rank, duration=seconds, wait=traits, point="compute.launch", step=step)


def hang(*traits, step=2, rank=(0, 0)):
    return fault("hang", rank=rank, wait=traits, point="compute.launch", step=step)


def gaps_s(outcome, over_s):
    gaps = (later - earlier for earlier, later in pairwise(times_of(outcome, "reaches step")))
    return [gap for gap in gaps if gap > over_s]


def ended_after_s(outcome):
    return times_of(outcome, RESTART)[-1] - times_of(outcome, " fault ")[-1]


@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize("traits", ["storage", "server gil", "server hook", "storage gil hook"])
def test_a_job_that_cannot_save_outlasts_its_wait_without_a_restart(simulator, traits, replicas):
    outcome = check(simulator, job(wait(100, *traits.split()), replicas=replicas, seed=replicas))
    assert not restarted(outcome) and not times_of(outcome, ROLLBACK)


@pytest.mark.parametrize("position", [0, 1])
@pytest.mark.parametrize("trait", ["gil", "hook", "storage"])
def test_a_trainer_on_two_hosts_outlasts_a_wait_at_either_rank(simulator, trait, position):
    shape = {"script": "trainer", "way": "nodes", "ranks": 2, "hosts": 2, "until": 5}
    assert not restarted(check(simulator, job(wait(100, trait, rank=(0, position)), **shape)))


@pytest.mark.parametrize("trait", ["hook", "storage"])
def test_a_job_without_a_launcher_loses_no_step_in_a_wait(simulator, trait):
    outcome = check(simulator, job(wait(150, trait), script="trainer", way="alone", until=5))
    assert len(times_of(outcome, "reaches step")) == 5


@pytest.mark.parametrize(("trait", "rank"), [("gil", (0, 0)), ("gil", (0, 1)), ("hook", (0, 0))], ids=str)
def test_a_restarted_replica_does_not_roll_back_while_the_only_holder_waits(simulator, trait, rank):
    faults = fault("crash", rank=[1, 0], point="compute.launch", step=2), wait(400, trait, step=4, rank=rank)
    assert not times_of(check(simulator, job(*faults, replicas=2, ranks=2, start_s=20)), ROLLBACK)


def test_a_rollback_waits_for_a_holder_that_hangs_with_the_gil_only_until_the_full_limit(simulator):
    faults = fault("crash", rank=[1, 0], point="compute.launch", step=2), hang("gil", step=4)
    outcome = check(simulator, job(*faults, replicas=2, start_s=20))
    assert 600 < times_of(outcome, ROLLBACK)[0] - times_of(outcome, " fault ")[-1] < 640


def test_replicas_that_all_wait_are_restarted_after_one_save(simulator):
    outcome = check(simulator, job(wait(100, "server"), replicas=3))
    assert restarted(outcome) == {0, 1, 2} and not times_of(outcome, ROLLBACK)


@pytest.mark.parametrize("trait", ["gil", "hook"])
@pytest.mark.parametrize(("replicas", "limit_s"), [(1, 600), (2, 60)])
def test_a_hang_that_allows_no_save_gets_the_full_limit_only_with_the_only_copy(
    simulator, trait, replicas, limit_s
):
    outcome = check(simulator, job(hang(trait), replicas=replicas, step_s=4, until=8 * replicas))
    assert limit_s < ended_after_s(outcome) < limit_s + 15


def test_a_hang_beside_ftar_is_ended_by_the_launcher(simulator):
    settings = AS_ON_GPUS | {"ftar": {"sums": "ftar"}}
    outcome = check(simulator, job(hang(), replicas=2, step_s=8, until=12, settings=settings))
    assert ended_after_s(outcome) < 90 and times_of(outcome, "launcher.* no rank has advanced")


@pytest.mark.parametrize(
    "cause", [[hang()], [fault("out_of_memory", rank=[0, 0])], []], ids=["hang", "error", "end"]
)
def test_a_last_save_without_sigterm_outlasts_a_full_disk(simulator, cause):
    outcome = check(simulator, job(fault("disk_full", rank=[0, 0], duration=200), *cause, until=4))
    assert not times_of(outcome, ROLLBACK) and times_of(outcome, r"launcher +\[exits with 0")[0] > 200


def test_sigterm_shortens_the_last_save_after_an_error(simulator):
    faults = fault("disk_full", rank=[0, 0], duration=100), fault("out_of_memory", rank=[0, 0])
    outcome = check(
        simulator, job(*faults, fault("notice", follows=True, at=40.0, seconds=30.0), requeues=False)
    )
    assert times_of(outcome, r"launcher +\[exits with 3")[0] < times_of(outcome, " fault ")[-1] + 25


@pytest.mark.parametrize("traits", [(), ("server",)], ids=["gone after a restart", "until a time"])
def test_a_wait_that_recurs_costs_two_restarts_in_all_launches_and_slows_no_hang(simulator, traits):
    first = job(*(wait(75, *traits, step=step) for step in (2, 5, 8)), until=10, way="nodes")
    later = job(wait(130, *traits, step=13), hang(step=17), until=20, way="nodes")
    outcome = check(simulator, replace(first, launches=first.launches + later.launches))
    assert len(times_of(outcome, "in backoff")) == 2 + 1 and not times_of(outcome, ROLLBACK)
    assert ended_after_s(outcome) < 70


def test_a_wait_that_recurs_at_one_of_two_replicas_costs_two_restarts(simulator):
    waits = (wait(75, step=step) for step in (2, 16, 30))
    assert len(times_of(check(simulator, job(*waits, replicas=2, step_s=8, until=44)), RESTART)) == 2


def test_one_slow_wait_does_not_slow_the_end_of_a_later_hang(simulator):
    assert ended_after_s(check(simulator, job(wait(200, "server"), hang(step=6)))) < 70


def test_a_hang_just_after_a_recovery_stalls_the_survivor_as_long_as_any(simulator):
    faults = fault("crash", rank=[1, 0], point="compute.launch", step=5), hang(step=9, rank=(1, 0))
    outcome = check(simulator, job(*faults, replicas=2, step_s=12, until=11, settings=AS_ON_GPUS))
    assert gaps_s(outcome, 14) == [pytest.approx(12 + 20, abs=1)]


@pytest.mark.parametrize("timeouts", [{"round": 61}, {"close": 600}, {"chunk": 11}], ids=str)
def test_a_raised_timeout_fails_no_long_step_and_keeps_the_goodput(simulator, timeouts):
    outcome = check(simulator, job(replicas=2, step_s=90, until=4, settings={"timeouts": timeouts}))
    assert float(re.findall(r"goodput ([\d.]+)%", "\n".join(outcome.log))[-1]) > 98
    assert not times_of(outcome, "try 2")


@pytest.mark.parametrize("target", [{"rank": [0, 0]}, {"rank": [0, 1]}, {"host": [0, 0]}], ids=str)
@pytest.mark.parametrize("seconds", [3.1, 6.0])
def test_a_brief_freeze_does_not_restart_the_clock_of_a_hang(simulator, target, seconds):
    freeze = fault("pause", follows=True, at=48.9, duration=seconds, **target)
    outcome = check(simulator, job(fault("hang", rank=[0, 0]), freeze, way="nodes", ranks=2, hosts=2))
    (hang_s,), (ended_s,) = times_of(outcome, '"kind":"hang"'), times_of(outcome, "replica 0 failed")
    assert ended_s - hang_s < 70 + seconds


ON_GPUS = {
    "script": "trainer",
    "habits": ["late_buffers"],
    "replicas": 2,
    "step_s": 8,
    "settings": AS_ON_GPUS,
}


def evaluation(seconds, replica):
    return fault("evaluation", replica=replica, duration=seconds)


@pytest.mark.parametrize("seconds", [2, 200])
def test_a_constant_batch_of_shards_waits_for_a_pause_and_seeks_nothing(simulator, seconds):
    shape = {"script": "trainer", "replicas": 2, "habits": ["shards"], "settings": {"batch": "constant"}}
    outcome = check(simulator, job(evaluation(seconds, 1), until=6, **shape))
    assert times_of(outcome, "waits while replica 1") or seconds < 10
    assert not restarted(outcome) and not times_of(outcome, "seeks its position")


@pytest.mark.parametrize("replicas", [[1], [0, 1]], ids=["beside a survivor", "at all replicas"])
def test_a_long_evaluation_is_spared_and_a_hang_after_it_ends_like_any_other(simulator, replicas):
    pauses = [evaluation(100, replica) for replica in replicas]
    hangs = [fault("hang", follows=True, at=20.0 / len(replicas), rank=[one, 0]) for one in replicas]
    outcome = check(simulator, job(*pauses, *hangs, until=32 if replicas == [1] else 8, **ON_GPUS))
    after_pause_s = times_of(outcome, RESTART)[0] - times_of(outcome, " fault ")[0] - 100
    assert 60 < after_pause_s < 100 and restarted(outcome) == {*replicas} and not times_of(outcome, ROLLBACK)
