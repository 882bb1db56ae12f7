"""A return is split into phases, which the log and the status show."""

import pytest

from ftruntime.observe import start_phases
from ftruntime.observe.start_phases import PHASES, StartPhases
from ftruntime.observe.status_text import remarks


def test_the_phases_add_up_to_the_time_since_the_failure_and_only_a_return_is_shown(monkeypatch):
    monkeypatch.setattr(start_phases, "_process_age_s", lambda: 0.25)
    clock = iter([100.5, 101.0, 101.25, 102.0, 102.5])
    start = StartPhases(100.0, lambda: next(clock))
    assert not start.ended("gradient"), "the warm-up's gradient does not count"
    assert [start.ended(phase) for phase in (*PHASES[2:], "gradient")] == [True] * 4 + [False]
    assert sum(start.seconds.values()) == pytest.approx(2.5)
    first = {phase: 9.0 for phase in PHASES[1:]}
    rows = [{"replica": 0, "start_seconds": first}, {"replica": 1, "start_seconds": start.seconds}]
    (line,) = remarks({"replicas": rows})
    assert line.startswith("replica 1 recovered in 2.5 s: ") and "warm-up 0.5 s" in line
