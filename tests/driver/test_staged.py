"""Ranges of a state, as a rank receives them: from several donors, now and then the same one twice."""

from __future__ import annotations

import queue
import threading

import numpy as np
import pytest

from ftruntime.driver.compute_memory import OnHost
from ftruntime.driver.device import state_copy as copying
from ftruntime.driver.device.host import Host
from ftruntime.driver.device.staged_state import Staged, bounds
from ftruntime.driver.worker import Stopped, Worker
from ftruntime.protocol.plan import beginning
from ftruntime.wire import Loop

from .cluster import CONFIG
from .toy import Toy

RANGES = 4


@pytest.fixture
def host():
    toy, begins, buckets = Toy(0), beginning(CONFIG), CONFIG.ftar.buckets
    made = Host(Loop(), toy, Worker(), OnHost(), buckets, RANGES, begins, False, lambda error: None)
    yield made
    made.close()


def install(host):
    host.install(1, "x", lambda: None)
    host._worker.put(None)
    with pytest.raises(Stopped):
        host._worker.next()
    return b"".join(host._trainee.state())


@pytest.mark.parametrize("repeated", [(), (2,), range(RANGES)])
def test_a_fetch_allocates_only_for_repeated_ranges_and_late_bytes_change_nothing(host, repeated):
    """The donor that was too slow sends on while another one's range is staged already."""
    donor = Toy(0, seed=8)
    state = np.concatenate([np.frombuffer(view, np.uint8) for view in donor.state()])
    host.reserve()
    for index in range(RANGES):
        part = state[bounds(len(state), RANGES, index)]
        slow = host.range_memory.take(index, len(part)) if index in repeated else part.copy()
        quick = host.range_memory.take(index, len(part)).data
        quick[:] = part
        host.stage("x", index, quick)
        slow[:] = 0
    del slow, quick
    assert install(host) == state.tobytes()
    assert host.pool.most == len(state) + sum(len(state[bounds(len(state), RANGES, i)]) for i in repeated)
    assert host.pool.used == 0 and host.pool.take_free(len(state)) is not None, "ready for a snapshot"


def test_a_stalled_transfer_of_an_abandoned_fetch_shares_no_memory_with_the_next(host):
    host.reserve()
    size = bounds(host.state_bytes, RANGES, 0).stop
    stalled = host.range_memory.take(0, size).data[1:]
    assert not np.may_share_memory(stalled, host.range_memory.take(0, size))
    assert not np.may_share_memory(stalled, host.pool.take(host.state_bytes))


def test_the_reserve_leaves_room_in_the_pool_for_gradients(host):
    host.reserve()
    host.pool.take(64)
    assert host.pool.take_free(64) is not None


def test_a_state_that_is_fetched_no_more_is_copied_no_further(host, monkeypatch):
    """The next copy is behind it on the same thread, and the step is behind that one."""
    monkeypatch.setattr(copying, "PIECE", 8)
    begun, released = threading.Event(), threading.Event()

    def save(part, into, after):
        begun.set()
        assert released.wait(20)

    monkeypatch.setattr(host._place, "save", save)
    host.freeze("old")
    copy = host._frozen["old"].copy
    assert begun.wait(20)
    host.release("old")
    released.set()
    assert copy.result(20) is None


def test_a_copy_does_not_wait_for_ranges_on_their_way(host, monkeypatch):
    copied, seen = threading.Event(), queue.SimpleQueue()

    def checksum(*_):
        seen.put(copied.wait(5))
        return 0

    monkeypatch.setattr("ftruntime.driver.device.host.range_check", checksum)
    host.freeze("x")
    host.range_data("x", 0, lambda part, data: None)
    host.copied(lambda state, reason: copied.set())
    assert seen.get(timeout=20), "the copy is behind this range"


@pytest.mark.parametrize("size", [0, 3, 8, 1001])
def test_ranges_fill_views_of_any_sizes(size):
    state = np.arange(size).astype(np.uint8)
    staged = Staged(size, RANGES)
    assert not staged.whole
    staged.keep_all(state)
    views = [bytearray(size // 3), bytearray(0), bytearray(size - size // 3)]
    staged.pour([memoryview(view) for view in views], OnHost().load)
    assert staged.whole and b"".join(views) == state.tobytes()
