"""Tests how a rank receives the ranges of a state from several donors, sometimes the same range twice."""

import queue
import threading

import numpy as np
import pytest
from msgspec.structs import replace

from ftruntime.driver.compute_memory import OnHost
from ftruntime.driver.device import state_copy as copying
from ftruntime.driver.device.rank_device import RankDevice
from ftruntime.driver.device.staged_state import RangeMemory, StagedState, bounds
from ftruntime.driver.worker import Stopped, Worker
from ftruntime.system.memory import Pool
from ftruntime.wire import Loop

from .cluster import CONFIG
from .toy import Toy

RANGES = 4


@pytest.fixture
def device():
    config = replace(CONFIG, catch_up=replace(CONFIG.catch_up, ranges=RANGES))
    made = RankDevice(
        Loop(), Toy(0), Worker(), OnHost(), config=config, audit=False, failed=lambda error: None
    )
    yield made
    made.close()


def install(device):
    device.snapshots.install(1, "x", lambda: None)
    device.state.worker.put(None)
    with pytest.raises(Stopped):
        device.state.worker.next()
    return b"".join(device.state.trainee.state())


@pytest.mark.parametrize("repeated", [(), (2,), range(RANGES)])
def test_a_fetch_allocates_only_for_repeated_ranges_and_late_bytes_change_nothing(device, repeated):
    """The donor that was too slow sends on while another one's range is staged already."""
    donor = Toy(0, seed=8)
    state = np.concatenate([np.frombuffer(view, np.uint8) for view in donor.state()])
    device.snapshots.reserve()
    for index in range(RANGES):
        part = state[bounds(len(state), RANGES, index)]
        slow = device.snapshots.range_memory.take(index, len(part)) if index in repeated else part.copy()
        quick = device.snapshots.range_memory.take(index, len(part)).data
        quick[:] = part
        device.snapshots.stage("x", index, quick)
        slow[:] = 0
    del slow, quick
    assert install(device) == state.tobytes()
    assert device.state.memory.pool.most == len(state) + sum(
        len(state[bounds(len(state), RANGES, i)]) for i in repeated
    )
    assert (
        device.state.memory.pool.used == 0 and device.state.memory.pool.take_free(len(state)) is not None
    ), "ready for a snapshot"


def test_a_stalled_transfer_of_an_abandoned_fetch_shares_no_memory_with_the_next(device):
    device.snapshots.reserve()
    size = bounds(device.snapshots.state_bytes, RANGES, 0).stop
    stalled = device.snapshots.range_memory.take(0, size).data[1:]
    assert not np.may_share_memory(stalled, device.snapshots.range_memory.take(0, size))
    assert not np.may_share_memory(stalled, device.state.memory.pool.take(device.snapshots.state_bytes))


def test_a_repeated_range_pins_no_memory_on_the_control_thread():
    pool = Pool(lambda size: pytest.fail("memory was pinned"))
    assert len(RangeMemory(pool, 64, RANGES, pins=True).take(0, 16)) == 16


def test_the_reserve_leaves_room_in_the_pool_for_gradients(device):
    device.snapshots.reserve()
    device.state.memory.pool.take(64)
    assert device.state.memory.pool.take_free(64) is not None


def test_copying_stops_when_its_fetch_is_abandoned(device, monkeypatch):
    """The next copy is behind it on the same thread, and the step is behind that one."""
    monkeypatch.setattr(copying, "PIECE", 8)
    begun, released = threading.Event(), threading.Event()

    def save(part, into, after):
        begun.set()
        assert released.wait(20)

    monkeypatch.setattr(device.state.memory, "save", save)
    device.snapshots.freeze("old")
    copy = device.snapshots._frozen["old"].data
    assert begun.wait(20)
    device.snapshots.release("old")
    released.set()
    assert copy.result(20) is None


def test_a_copy_does_not_wait_for_ranges_in_flight(device, monkeypatch):
    copied, seen = threading.Event(), queue.SimpleQueue()

    def checksum(*_):
        seen.put(copied.wait(60))
        return 0

    monkeypatch.setattr("ftruntime.driver.device.snapshots.range_check", checksum)
    device.snapshots.freeze("x")
    device.snapshots.range_data("x", 0, lambda part, data: None)
    device.snapshots.copy_for_checkpoint(lambda state, reason: copied.set())
    assert seen.get(timeout=120), "the copy is behind this range"


@pytest.mark.parametrize("size", [0, 3, 8, 1001])
def test_ranges_fill_views_of_any_sizes(size):
    state = np.arange(size).astype(np.uint8)
    staged = StagedState(size, RANGES)
    assert not staged.whole
    staged.keep_all(state)
    views = [bytearray(size // 3), bytearray(0), bytearray(size - size // 3)]
    staged.copy_into([memoryview(view) for view in views], OnHost().load)
    assert staged.whole and b"".join(views) == state.tobytes()
