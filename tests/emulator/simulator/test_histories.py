"""Each file of ``histories/`` once broke the runtime or misled the judge. Its name says what must hold."""

import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from emulator.simulator.reduce import story
from emulator.simulator.validation import loads

from .jobs import check, fault, job, times_of

FILES = sorted(Path(__file__).with_name("histories").glob("*.json"))


def needs_torch(file):
    return any(word in file.read_text() for word in ('"trainer"', '"sums": "ftar"'))


@pytest.mark.parametrize(
    "file", [pytest.param(f, id=f.stem, marks=[pytest.mark.slow] * needs_torch(f)) for f in FILES]
)
def test_a_kept_history_has_no_finding(simulator, file):
    history = loads(file.read_bytes())
    outcome = simulator.run(history)
    assert not outcome.findings, story(outcome)
    assert outcome.injected or not any(launch.faults for launch in history.launches), "no onset is reached"


@pytest.mark.slow
def test_a_resized_job_is_not_told_that_its_initial_weights_differ(simulator):
    history = b'{"script": "trainer", "launches": [{"until": 2, "ranks": 2}, {"until": 4, "ranks": 1}]}'
    log = "\n".join(check(simulator, loads(history)).log)
    assert "the job changes ranks from 2 to 1" in log
    assert "initial weights" not in log


def test_a_replica_whose_save_hangs_after_sigterm_ends_and_says_so(simulator):
    stuck = fault("disk_slow", seconds=1000.0, duration=1000.0)
    notice = fault("notice", follows=True, at=0.0, seconds=900.0)
    log = story(check(simulator, job(stuck, notice, requeues=False)))
    assert "(FTHSDP_HANG_SECONDS); as far as it knows, steps 1 to 2 are not saved" in log


@pytest.mark.parametrize("way", ["launcher", "nodes"])
@pytest.mark.parametrize("times", [{"save_s": 90.0}, {"step_s": 40.0}], ids=["save", "step"])
def test_sigterm_cuts_off_no_slow_last_save(simulator, way, times):
    history = job(fault("notice", seconds=300.0), way=way, ranks=2, until=4, **times)
    assert times_of(check(simulator, history), "the job has stopped, and step [23] is saved")


@pytest.mark.slow
def test_sigterm_cuts_off_no_slow_save_of_a_trainer_alone(simulator):
    shape = {"script": "trainer", "way": "alone", "ranks": 2, "settings": {"checkpoint_every": 100}}
    history = job(fault("notice", seconds=300.0), save_s=90.0, until=4, **shape)
    assert times_of(check(simulator, history), "got SIGTERM, and step [23] is saved")


@pytest.mark.slow
@pytest.mark.parametrize("on_unreadable", ["skip", "wait"])
def test_a_resized_job_blames_no_host_for_a_damaged_checkpoint(simulator, on_unreadable):
    damage = fault("checkpoint_damaged", point="launcher.start", position=0, damage="torn")
    settings = {"checkpoint_every": 2, "on_unreadable": on_unreadable}
    resized = job(damage, script="trainer", way="nodes", ranks=2, until=6, settings=settings)
    history = replace(resized, launches=job(until=4).launches + resized.launches)
    log = story(check(simulator, history))
    assert "continues at step 2" in log and "attributed to host" not in log
    assert ("tell forget 4" in log) == (on_unreadable == "wait")


@pytest.mark.slow
@pytest.mark.parametrize("shape", [{"ranks": 2}, {"replicas": 2}], ids=str)
def test_an_error_in_a_hook_of_each_replica_loses_no_step(simulator, shape):
    ranks = [[replica, 0] for replica in range(shape.get("replicas", 1))]
    errors = [fault("out_of_memory", rank=rank, wait=["hook"]) for rank in ranks]
    outcome = check(simulator, job(*errors, script="trainer", until=6, **shape))
    assert times_of(outcome, "before_update has failed") and not times_of(outcome, "the job rolls back")


@pytest.mark.slow
def test_the_trials_of_a_sweep_are_extended_by_a_requeue_and_by_the_launcher(simulator):
    trials = [{"until": 2 + at, "way": "alone", "experiment": at % 2, "is_trial": True} for at in range(3)]
    for launches in (trials, [{"until": 2, "way": "alone"}, {"until": 4}]):
        history = {"script": "trainer", "habits": ["stream"], "launches": launches}
        assert "continues at step 2" in story(check(simulator, loads(json.dumps(history).encode())))
