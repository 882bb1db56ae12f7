"""Each file of ``histories/`` once broke the runtime or misled the judge. Its name says what must hold."""

from pathlib import Path

import pytest

from conformance.simulator.reduce import story
from conformance.simulator.validation import loads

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
