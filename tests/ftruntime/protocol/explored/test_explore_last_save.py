"""Explores replicas that stop training: the last one saves, and no rolled-back state comes back."""

import pytest
from msgspec.structs import replace

from ftruntime.protocol import leaving, timeline
from ftruntime.protocol.head import successor
from tests.tools.explore import Bounds, explore

pytestmark = pytest.mark.slow
CALM = Bounds(crashes=0, lost_answers=0, timers=0, liveness_every=0, max_states=20_000)
CUT_OFF = replace(CALM, start="cut", stops=1, timers=1)
TOGETHER = replace(CALM, stops=2, rounds=2, pace="quickest-first")


def test_a_save_without_the_store_never_revives_a_state_that_was_rolled_back(monkeypatch):
    assert not explore(CUT_OFF).violation
    monkeypatch.setattr(
        timeline, "with_listed", lambda _, head, written: successor(head, checkpoints=(written.checkpoint,))
    )
    assert "was rolled back" in str(explore(CUT_OFF).violation)


def test_replicas_that_stop_never_exit_with_the_only_copy(monkeypatch):
    assert not explore(TOGETHER).violation
    monkeypatch.setattr(leaving, "others_hold_state", lambda head, members, me: True)
    assert "the only copy" in str(explore(TOGETHER).violation)
