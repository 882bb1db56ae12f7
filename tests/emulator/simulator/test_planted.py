"""Keeps the judge strict. ``planted/`` has the history that catches each planted bug."""

from pathlib import Path

import pytest

from emulator.simulator.reduce import story
from emulator.simulator.validation import loads
from tests.tools.mutants.table import bent_sources, mutants

BUGS = mutants("simulator.toml") + mutants("simulator_blind.toml")

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.name)]


def history_for(bug):
    return loads((Path(__file__).with_name("planted") / f"{bug.name}.json").read_bytes())


def test_the_stored_history_catches_its_bug(simulator, bug):
    outcome = simulator.run(history_for(bug), bent_sources(bug))
    assert outcome.findings and "simulator" not in outcome.labels, story(outcome)


def test_the_stored_history_passes_without_its_bug(simulator, bug):
    outcome = simulator.run(history_for(bug))
    assert not outcome.findings, story(outcome)
