"""Tests the history of a run that is derived from a constructed log."""

from itertools import pairwise

import pytest

from emulator.forecast.history import CATCHING_UP, DOWN, TRAINING, Span, Stall, Strike
from tests.forecast_inputs import watch


def _head(t, round, contributors, step=None):
    plan = {"contributors": [[r, 1] for r in contributors], "catchers": []}
    closed = {"round": round - 1, "outcome": "committed", "step_after": step} if step else None
    return ["head", t, 0, 0, round, "open", None, closed, plan, None]


LOG = [
    ["meta", 0.0, {"replicas": 2}],
    ["register", 1.0, 0, 1],
    ["register", 1.0, 1, 1],
    _head(2.0, 1, [0, 1]),
    _head(12.0, 2, [0, 1], 1),
    _head(22.0, 3, [0, 1], 2),
    ["fault", 25.0, {"kind": "crash", "rank": [1, 0], "cause": "HBM3 memory"}],
    ["crash", 25.0, 1, 1, 0, "HBM3 memory"],
    ["exit", 25.1, 1, 1, "a process died", True],
    _head(42.0, 4, [0], 3),
    ["register", 45.0, 1, 2],
    _head(52.0, 5, [0, 1], 4),
    _head(62.0, 6, [0, 1], 5),
]


def test_the_history_shows_a_replica_going_down_and_returning():
    history, stalls = watch(LOG, steps=5)
    assert [span for span in history.spans if span.replica == 1] == [
        Span(1, CATCHING_UP, 0.0, 2.0),
        Span(1, TRAINING, 2.0, 25.0),
        Span(1, DOWN, 25.0, 45.0),
        Span(1, CATCHING_UP, 45.0, 52.0),
        Span(1, TRAINING, 52.0, 62.0),
    ]
    assert history.strikes == [Strike(25.0, 1, "HBM3 memory")] and history.catch_ups == [7.0]
    assert history.stalls == [Stall(22.0, 10.0)] and stalls.expected == 10.0


def test_spans_fill_the_time_of_each_replica():
    history, _ = watch(LOG, steps=5)
    for replica in (0, 1):
        spans = [span for span in history.spans if span.replica == replica]
        assert spans[0].begin == 0 and spans[-1].end == history.seconds
        assert all(a.end == b.begin for a, b in pairwise(spans))


def test_a_fault_that_strikes_no_replica_is_listed_too():
    away = ["fault", 5.0, {"kind": "crash", "building": 3, "cause": "building power"}]
    assert watch([*LOG[:5], away])[0].strikes == [Strike(5.0, -1, "building power")]


def test_a_log_without_a_step_has_no_stalls_and_no_effective_time():
    history, stalls = watch(LOG[:3])
    assert history.stalls == [] and stalls.effective == pytest.approx(0.0)
