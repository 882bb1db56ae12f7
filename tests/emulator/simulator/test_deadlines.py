"""Faults that only one of the rules in ftruntime/launch/README.md ends."""

from contextlib import closing

import pytest

from emulator.simulator.client import Simulator
from emulator.simulator.reduce import story

from .jobs import check, fault, job, restarted, times_of

pytestmark = pytest.mark.slow


class CutHosts(Simulator):
    server = ("tests.emulator.simulator.cut_hosts_server",)


def first_exit_s(outcome):
    return times_of(outcome, r"rank 0/\d.0 +\[exits")[0]


@pytest.mark.parametrize(
    ("replicas", "line", "limit_s"),
    [(2, "launcher.* no rank has advanced", 60), (1, "rank 0 of replica 0 .*ends: .*a rank d", 1170)],
)
def test_a_cut_within_a_replica_is_left_to_its_leader_only_if_steps_would_be_lost(replicas, line, limit_s):
    with closing(CutHosts()) as simulator:
        outcome = simulator.run(job(way="nodes", replicas=replicas, ranks=2, hosts=2, step_s=5, until=30))
    assert times_of(outcome, line) and limit_s < first_exit_s(outcome) - 20 < limit_s + 30, story(outcome)


def test_a_cut_within_the_only_holder_ends_sooner_if_another_replica_waits_to_roll_back():
    crash = fault("crash", rank=[1, 0], point="compute.launch", step=1)
    with closing(CutHosts()) as simulator:
        outcome = simulator.run(job(crash, way="nodes", replicas=2, ranks=2, hosts=2, step_s=3, start_s=10))
    assert 120 < first_exit_s(outcome) - 20 < 330, story(outcome)


def test_the_watchdog_saves_and_ends_a_hang_while_the_launcher_is_down(simulator):
    faults = fault("hang", rank=[0, 0]), fault("launcher_down", follows=True, at=0.0, replica=0, duration=650)
    outcome = check(simulator, job(*faults, until=4))
    assert 600 < first_exit_s(outcome) < 620 and not times_of(outcome, "the job rolls back")


def test_the_deadline_for_joining_ends_a_hung_start(simulator):
    outcome = check(simulator, job(fault("hang", point="launcher.start", rank=[0, 0]), until=2))
    assert times_of(outcome, "replica 0 failed: it has not joined the job")


def test_a_finished_job_does_not_wait_for_the_deadline_of_a_hung_start(simulator):
    outcome = check(simulator, job(fault("hang_at_start", rank=[1, 0]), replicas=2))
    assert times_of(outcome, "no sign of life") and times_of(outcome, r"launcher +\[exits with 0")[0] < 600


def test_a_spare_replaces_a_host_that_is_cut_off_with_all_of_its_replica(simulator):
    cut = fault("link_flap", host=[1, 0], duration=300)
    outcome = check(simulator, job(cut, way="nodes", replicas=2, spares=1, step_s=3))
    assert times_of(outcome, "replica 1, restart 1: running")[0] < 40


@pytest.mark.parametrize("hosts", [1, 2])
@pytest.mark.parametrize(("seconds", "restarts"), [(45, set()), (300, {0})])
def test_the_only_replica_outlasts_a_short_freeze_also_when_its_step_is_saved(
    simulator, hosts, seconds, restarts
):
    freeze = fault("pause", at=12.0, host=[0, 0], duration=seconds)
    shape = {"way": "nodes", "ranks": 2, "hosts": hosts, "spares": 1, "settings": {"checkpoint_every": 1}}
    outcome = check(simulator, job(freeze, step_s=8, until=4, **shape))
    assert times_of(outcome, "has written .*/step-1-")[0] < times_of(outcome, " fault ")[0] - 1
    assert restarted(outcome) == restarts


def test_a_saved_job_with_too_few_spares_is_not_awaited_for_ever(simulator):
    cut = fault("partition", at=12.0, groups=[[0], ["store"]], duration=1500)
    shape = {"way": "nodes", "ranks": 2, "hosts": 2, "spares": 1, "settings": {"checkpoint_every": 1}}
    outcome = simulator.run(job(cut, step_s=8, until=4, requeues=False, **shape))
    assert min(times_of(outcome, "has waited for hosts for 600 s"), default=1500) < 800, story(outcome)


def test_a_replica_that_has_lost_a_host_frees_its_other_without_a_spare(simulator):
    cut = fault("link_flap", host=[0, 0], duration=150)
    outcome = check(simulator, job(cut, way="nodes", replicas=2, ranks=2, hosts=2, step_s=8, until=20))
    assert first_exit_s(outcome) - times_of(outcome, " fault ")[0] < 90
