"""Tests that an abandoned copy of the state delays nothing."""

import threading

import numpy as np
import pytest

from ftruntime.driver.device import state_copy as copying
from ftruntime.driver.device.state_copy import StateCopy
from ftruntime.system.memory import Pool

STATE = np.arange(100, dtype=np.uint8)


def copy_of(save):
    return StateCopy(Pool(), lambda: [memoryview(STATE[:30]), memoryview(STATE[30:])], (1,), save)


def test_a_state_copied_in_pieces_is_complete(monkeypatch):
    monkeypatch.setattr(copying, "PIECE", 16)
    made = copy_of(lambda part, into: into.__setitem__(slice(None), part)).make()
    assert made.tobytes() == STATE.tobytes()


def test_an_abandoned_copy_stops_after_its_current_piece(monkeypatch):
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


def test_a_copy_abandoned_before_it_began_blocks_no_one():
    copy = copy_of(None)
    copy.give_up()
    copy.free(0)
    copy.result()
    assert copy.make() is None


@pytest.mark.parametrize("end", [lambda c: c.pause(False), lambda c: c.free(0), StateCopy.give_up])
def test_a_paused_copy_still_copies_the_views_that_an_update_waits_for(end):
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
