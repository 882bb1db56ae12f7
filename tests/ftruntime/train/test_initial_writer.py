"""One replica writes the initial state for the job, and another does if that one fails, dies or hangs."""

from types import SimpleNamespace

import pytest

from ftruntime.train.checkpoints import initial_state
from ftruntime.train.checkpoints.initial_state import WriterTurns

LONG_S = 1000.0


@pytest.fixture
def claim(tmp_path):
    return tmp_path / "claim.json"


def test_the_first_replica_to_come_writes_and_the_others_get_its_claim(claim):
    turns = [WriterTurns(claim, replica, LONG_S) for replica in (2, 0, 1)]
    assert [one.wait(0) for one in turns] == ["", None, None]
    claim.write_text("made by 2")
    assert [one.wait(0) for one in turns[1:]] == ["made by 2"] * 2


def test_one_other_replica_follows_a_failed_write(claim):
    first, *others = (WriterTurns(claim, replica, LONG_S) for replica in range(3))
    assert first.wait(0) == ""
    first.give_up()
    assert [one.wait(0) for one in others] == ["", None]


def test_a_restarted_writer_writes_at_once(claim):
    assert [WriterTurns(claim, replica, LONG_S).wait(0) for replica in (0, 1, 0)] == ["", None, ""]


def test_a_writer_is_replaced_long_before_its_time_is_over_once_its_heartbeat_stops(claim, monkeypatch):
    now = [0.0]
    monkeypatch.setattr(initial_state, "time", SimpleNamespace(monotonic=lambda: now[0]))
    assert WriterTurns(claim, 0, LONG_S).wait(0) == ""
    other = WriterTurns(claim, 1, LONG_S)
    for now[0] in (101.0, 202.0):
        claim.with_name("heartbeat-0").write_text(str(now))
        assert other.wait(-1) is None
    now[0] = 303.0
    assert other.wait(-1) == ""


def test_a_silent_writer_is_replaced_and_then_waits_like_any_other(claim):
    assert WriterTurns(claim, 0, LONG_S).wait(0) == ""
    assert WriterTurns(claim, 1, patience_s=0.01).wait(LONG_S) == ""
    assert [WriterTurns(claim, replica, LONG_S).wait(0) for replica in (0, 2)] == [None, None]
