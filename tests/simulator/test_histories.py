"""Each file of ``histories/`` once broke the runtime or misled the judge. Its name says what must hold."""

from pathlib import Path

import pytest

from conformance.simulator.reduce import story
from conformance.simulator.validation import loads

from .jobs import check

FILES = sorted(Path(__file__).with_name("histories").glob("*.json"))


@pytest.mark.parametrize(
    "file",
    [pytest.param(f, id=f.stem, marks=[pytest.mark.slow] * ('"trainer"' in f.read_text())) for f in FILES],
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
