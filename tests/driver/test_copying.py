"""A copy of a state that nobody wants any more holds up nobody."""

from __future__ import annotations

import threading

import numpy as np
import pytest

from ftruntime.driver.device import state_copy as copying
from ftruntime.driver.device.state_copy import StateCopy
from ftruntime.memory import Pool

STATE = np.arange(100, dtype=np.uint8)


def copy_of(save):
    return StateCopy(Pool(), lambda: [memoryview(STATE[:30]), memoryview(STATE[30:])], (1,), save)


def test_a_copy_in_pieces_is_whole(monkeypatch):
    monkeypatch.setattr(copying, "PIECE", 16)
    made = copy_of(lambda part, into: into.__setitem__(slice(None), part)).make()
    assert made.tobytes() == STATE.tobytes()


def test_a_copy_that_is_given_up_ends_with_the_piece_that_it_is_at(monkeypatch):
    monkeypatch.setattr(copying, "PIECE", 16)
    saved = []

    def save(part, into):
        saved.append(bytes(part))
        copy.give_up()
        assert not copy.over, "the state is still being read"

    copy = copy_of(save)
    assert copy.make() is None
    assert saved == [STATE[30:46].tobytes()]
    copy.free(0)
    copy.result()


def test_nobody_waits_for_a_copy_that_was_given_up_before_it_began():
    copy = copy_of(None)
    copy.give_up()
    copy.free(0)
    copy.result()
    assert copy.make() is None


@pytest.mark.parametrize("end", [lambda c: c.pause(False), lambda c: c.free(0), StateCopy.give_up])
def test_a_pause_holds_only_views_that_no_update_waits_for(end):
    copy = copy_of(lambda part, into: None)
    copy.pause(True)
    thread = threading.Thread(target=copy.make, daemon=True)
    thread.start()
    copy.free(1)
    thread.join(0.05)
    assert not copy.over
    end(copy)
    thread.join(60)
    assert copy.over
