"""Each file of ``histories/`` once broke the runtime or misled the judge. Its name says what must hold."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from conformance.simulator.reduce import story
from conformance.simulator.validation import loads

from .jobs import check, fault, job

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


def test_a_replica_that_cannot_save_in_time_after_sigterm_says_so(simulator):
    log = "\n".join(check(simulator, job(fault("notice", seconds=30.0), save_s=60.0)).log)
    assert "(FTHSDP_NOTICE_SECONDS); as far as it knows, steps 1 to 2 are not saved" in log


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
