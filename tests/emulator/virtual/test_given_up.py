"""An emulated job is given up by the launcher's own policy, under drawn series of failures."""

from random import Random

import pytest

from emulator.fuzz.run import ENDLESS, STUCK, Names, judge
from emulator.virtual.config.settings import RunSettings
from emulator.virtual.emulation import Emulation
from faultinject import Schedule
from faultinject.checker import check
from faultinject.fuzz import draw_case
from faultinject.vocabulary import Crash, Partition
from ftruntime.launch.rules.supervisor import TRIES


def crash_loop(seed, crashes, loses_hosts=False, **more):
    """Crash all replicas near step 19, and then again and again before they have trained so far anew."""
    chance = Random(seed)
    replicas, gap_s = chance.randint(1, 3), chance.uniform(150, 250)
    settings = RunSettings(
        replicas=replicas, ranks_per_replica=1, steps=25, restart_seconds=30.0, restart_backoff=False, **more
    )
    targets = [{"host": (r, 0)} if loses_hosts else {"replica": r} for r in range(replicas)]
    faults = tuple(Crash(at=400 + gap_s * n, **target) for n in range(crashes) for target in targets)
    entries = []
    job = Emulation(settings, Schedule(job=settings.shape(), faults=faults), entries.append, corpus=Names())
    job.run()
    assert not any(found.violated for found in check(entries).invariants.values())
    assert bool(job.given_up) == (job.step_reached < 25)
    return job.given_up


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, 5])
def test_the_fifth_failure_without_progress_ends_the_job_unless_hosts_were_lost(seed):
    assert "out of retries after 5 starts" in crash_loop(seed, 5)
    assert not crash_loop(seed, 4)
    assert not crash_loop(seed, 7, loses_hosts=True)


@pytest.mark.parametrize("rules", [0, 1])
def test_a_job_without_a_limit_on_tries_is_never_given_up(rules):
    assert not crash_loop(1, 7, restart_rules=rules)


def test_a_replica_that_cannot_start_is_retried_beyond_its_tries_while_another_trains():
    settings = RunSettings(
        replicas=2, ranks_per_replica=1, steps=30, restart_seconds=30.0, restart_backoff=False
    )
    crashes = (Crash(at=float(second), replica=1) for second in range(1, 400, 2))
    faults = (Partition(at=0.0, duration=400.0, groups=((0, "store"), (1,))), *crashes)
    job = Emulation(settings, Schedule(job=settings.shape(), faults=faults), [].append, corpus=Names())
    job.run()
    launcher = job.hub.launcher
    assert job.step_reached == 30 and launcher.lives[1] > TRIES and launcher.states == ["up", "up"]


@pytest.mark.parametrize(("tries", "labels"), [(4, (STUCK,)), (5, ()), (6, (ENDLESS,))])
def test_a_drawn_crash_loop_finds_a_retry_too_few_or_too_many(monkeypatch, tries, labels):
    monkeypatch.setattr("ftruntime.launch.rules.supervisor.TRIES", tries)
    verdict = judge(draw_case(0, 78))
    assert (verdict.labels, verdict.events["jobs given up"]) == (labels, 1)
