"""Tests that unused memory is released at once, and that garbage collection at any moment does no harm."""

import ctypes
import gc
import mmap
import sys
import threading
import weakref

import numpy as np
import pytest

from ftruntime.driver.handlers.external_sums import ExternalSums, SumCallbacks
from ftruntime.protocol.ids import MemberId
from ftruntime.seams import Summing
from ftruntime.system import memory
from ftruntime.wire import Loop

ME = MemberId(0, 1)
PATIENCE_S = 60.0


class BackEnd:
    """Sums nothing, of which there is nothing to keep."""

    card, notices = b"here", True

    def all_reduce(self, wanted):
        assert not wanted.given_up()

    def close(self):
        pass


def test_a_summed_rounds_memory_is_released_without_garbage_collection():
    loop, ended = Loop(), []
    reported = SumCallbacks(lambda: None, lambda summed: (ended.append(summed), loop.stop()), loop.stop)
    sums = ExternalSums(loop, lambda me: BackEnd(), lambda peer: b"", PATIENCE_S, reported)
    block = np.zeros(16, np.uint8)
    gone = threading.Event()
    weakref.finalize(block, gone.set)
    gc.disable()
    try:
        sums.begin(ME)
        sums.sum(Summing(1, (ME,), (16,), [], [block]), frozenset())
        del block
        loop.run()
        assert ended[0].whole and gone.wait(PATIENCE_S)
    finally:
        gc.enable()
        sums.close()


@pytest.mark.slow
def test_garbage_collection_may_free_a_block_while_another_is_being_freed():
    pool = memory.Pool()
    rings = [[pool.take(8)] for _ in range(9)]
    for ring in rings:
        ring.append(ring)
    del ring

    def collect(frame, event, argument):
        """At each line of the pool the collector finds one more."""
        if frame.f_code.co_filename == memory.__file__ and rings:
            rings.pop()
            gc.collect()
        return collect

    def give_back():
        block = pool.take(8)
        sys.settrace(collect)
        del block
        sys.settrace(None)

    thread = threading.Thread(target=give_back, daemon=True)
    gc.disable()
    try:
        thread.start()
        thread.join(PATIENCE_S)  # collecting takes long in a process that holds much
    finally:
        gc.enable()
    assert not thread.is_alive(), "it waits for itself"
    assert pool.used == 8 * len(rings) and pool.used + pool.free == 80


def test_trimming_frees_the_peak_of_a_catch_up_but_keeps_the_reserve_and_what_steps_use():
    allocated = []
    pool = memory.Pool(lambda size: allocated.append(size) or bytearray(size))
    pool.reserve(1000)
    held_rounds = [pool.take(64) for _ in range(20)]
    del held_rounds
    for _ in range(3):
        pool.trim()
        gradient_and_sum = [pool.take(64), pool.take(64)]
        del gradient_and_sum
    assert pool.free == 1000 + 2 * 64 and len(allocated) == 21


@pytest.mark.parametrize("advice", [memory.MADV_POPULATE_WRITE, -1], ids=["new kernel", "old kernel"])
def test_the_reserve_becomes_resident_and_keeps_what_is_written_meanwhile(advice, monkeypatch):
    monkeypatch.setattr(memory, "MADV_POPULATE_WRITE", advice)
    size, pool, tasks = 3 * memory.FAULTED_BYTES + 5, memory.Pool(), []
    pool.reserve(size, tasks.append)
    block = pool.take_free(size)
    block[: 1 << 20] = 7
    assert all(task() for task in tasks)
    resident = np.zeros(-(-size // mmap.PAGESIZE), np.uint8)
    assert not ctypes.CDLL(None).mincore(block.ctypes, ctypes.c_size_t(size), resident.ctypes)
    assert (resident & 1).all() and (block[: 1 << 20] == 7).all()
