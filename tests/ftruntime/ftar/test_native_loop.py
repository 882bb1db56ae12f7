"""What is particular to the native loop: registered sums, late writes, and the ring's replayed decisions."""

import contextlib
import ctypes
import gc
import os
import random
import sys
import threading
import time

import numpy as np
import pytest
import torch

from ftruntime.ftar import backends
from ftruntime.ftar.device.flags import FIELDS
from ftruntime.ftar.device.processor import CpuStream
from ftruntime.ftar.device.sum_buffers import MAX_BUFFERS, SumBuffers
from ftruntime.ftar.exchange import Patience
from ftruntime.ftar.grants import CUT_DRAIN_S
from ftruntime.ftar.native import loop as native_loop
from ftruntime.ftar.native.loop import NativeLoop
from ftruntime.ftar.native_exchange import NativeExchange
from ftruntime.protocol.congestion import Tier
from ftruntime.protocol.errors import ConfigError, ErrorClass
from ftruntime.protocol.ids import MemberId
from ftruntime.seams import Failure, Summing
from ftruntime.system.native import BuildError

from .members import UNLIMITED, Members, wait_until

SIZES = (4 * 900, 4 * 3)
A, B, C = (MemberId(replica, 1) for replica in range(3))


def ring(count, **options):
    return contextlib.closing(Members(count, loop="native", stream=lambda blocks: CpuStream(), **options))


@pytest.mark.parametrize("seed", range(12))
def test_the_protocols_ring_accepts_every_state_that_the_loop_reports(seed, monkeypatch):
    """Writes complete a few at a time, and ``replay`` asserts that each had a credit."""
    chance, finished = random.Random(seed), []

    def rest(self, idle):
        members.budgets[self.me].value = chance.randint(0, 3)
        self.replay(time.monotonic())
        finished.extend([self.ring.finished and self.ring.window == self.window] * self.finished)

    monkeypatch.setattr(NativeExchange, "rest", rest)
    with ring(chance.randint(2, 4), slots=chance.choice([1, 2, 3, 8]), chunk_bytes=64) as members:
        for me, one in members.all.items():
            one._tier_of, members.budgets[me].value = lambda peer: Tier.REGION, 0
        sizes = [4 * chance.randint(0, 150) for _ in range(3)]
        members.check(members.reduce(1, sizes, silent=members.ids[: seed % 2]))
        assert finished == [True] * len(members.ids)


@pytest.mark.slow
def test_registered_sums_on_nixl_over_tcp(monkeypatch):
    """As between hosts without RDMA, where a write lands only while its receiver polls."""
    pytest.importorskip("nixl")
    monkeypatch.setenv("UCX_TLS", "tcp")
    on_nixl = lambda me, _: NativeLoop.on_nixl(me, torch.device("cpu"))  # noqa: E731
    monkeypatch.setattr("tests.ftruntime.ftar.members.loop_in_memory", on_nixl)
    with ring(3, chunk_bytes=1 << 16) as members:
        for round, present in enumerate([(A, B, C), (A, C), (A, B, C)], start=1):
            members.check(members.reduce(round, [1 << 20, 12], members=present, seed=round))


def test_chunks_move_while_the_interpreter_is_locked():
    sleep_with_lock = ctypes.PyDLL(None).usleep
    with ring(2, chunk_bytes=64) as members:
        for budget in members.budgets.values():
            budget.value = 0
        summing = threading.Thread(target=members.reduce, args=(1, SIZES))
        summing.start()
        wait_until(lambda: all(one.loop.progress().ready == len(SIZES) for one in members.all.values()))
        flags, end = members.all[A].engine.flags, members.all[A].engine.first[-1]
        with no_thread_switches():
            for budget in members.budgets.values():
                budget.value = UNLIMITED
            complete = any(sleep_with_lock(1000) == 0 and flags.done == end for _ in range(30_000))
        summing.join()
    assert complete


@contextlib.contextmanager
def no_thread_switches():
    before = sys.getswitchinterval()
    sys.setswitchinterval(1000)
    time.sleep(0.02)  # threads that wait for the lock with the old interval get it
    try:
        yield
    finally:
        sys.setswitchinterval(before)


def test_finished_chunks_bypass_the_slots_of_registered_sums():
    with ring(2, chunk_bytes=64) as members:
        for one in members.all.values():
            one.engine.sent.zero_(), one.engine.received.zero_()
        members.check(members.reduce(1, [128]))
        used = {
            me: [int(slots.any(dim=1).sum()) for slots in (one.engine.sent, one.engine.received)]
            for me, one in members.all.items()
        }
    assert used == {A: [1, 1], B: [2, 2]}


@pytest.mark.parametrize("writes", [0, 4], ids=["into slots", "into sums"])
def test_a_late_write_lands_in_reserved_memory(writes):
    with ring(3, chunk_bytes=128) as members:
        members.budgets[B].value, right = writes, members.all[C]

        def has_a_stuck_write():
            at = members.all[B].loop.progress()
            can_write = at.joined and at.ready  # or B is idle only because C's thread is late
            return can_write and at.written == writes and at.arrived >= writes + 2 and at.idle_ns > 5e6

        members.reduce(1, SIZES, given_up=has_a_stuck_write)
        found = members.reduce(2, SIZES, members=(A, C), seed=2)
        (writer,) = right.grants.reserved
        old = right.grants._sums[writer][0] if writes else right.grants.reserved[writer]
        old.zero_()
        with pytest.raises(ValueError, match="call sum_buffers for each round"):
            right.all_reduce(Summing(3, (A, C), SIZES, None, right.grants._sums[writer]))
        members.budgets[B].value = UNLIMITED
        wait_until(old.any)
        members.check(found)
        for round in (3, 4):
            members.check(members.reduce(round, SIZES, seed=round))
        assert not right.grants.reserved


def test_a_device_allocates_no_buffer_after_the_first_round(monkeypatch):
    buffers = SumBuffers(torch.device("meta"), on_gpu_too=True)
    held = [buffers.take(SIZES)]
    monkeypatch.delattr("ftruntime.ftar.device.sum_buffers.allocate")
    held += [buffers.take(SIZES) for _ in range(MAX_BUFFERS)]
    assert [views is not None for views in held] == [True] * MAX_BUFFERS + [False]


def test_a_failed_write_costs_its_round_and_its_slots_return_when_the_network_has_drained():
    with ring(3) as members:
        members.budgets[B].value = -1
        assert members.reduce(1, SIZES)[B].report.accused == (C.replica,)
        members.budgets[B].value = UNLIMITED
        for round in (2, 3, 4):
            members.check(members.reduce(round, SIZES, seed=round))
        assert (B, 1) in members.all[C].grants.reserved, "its bytes may still arrive"
        members.all[B]._clock = lambda: time.monotonic() + CUT_DRAIN_S
        for round in (5, 6, 7):
            members.check(members.reduce(round, SIZES, seed=round))
        assert not members.all[C].grants.reserved and not members.all[B]._unsettled


@pytest.mark.real_time
def test_a_hung_member_is_also_accused_by_non_neighbours():
    with ring(4, patience=Patience(chunk=0.5)) as members:
        found = members.reduce(1, SIZES, skip=[B], given_up=lambda: False)
    assert [error.report.accused for error in found.values()] == [(B.replica,)] * 3


def test_a_round_with_a_member_without_the_loop_runs_in_python():
    with ring(2) as members:
        members.loop = "python"
        members.add(C)
        for round, present in enumerate([(A, B), (A, B, C), (A, B), (B, C)], start=1):
            members.check(members.reduce(round, SIZES, members=present, seed=round))


def test_members_with_different_geometries_write_nothing():
    with ring(2) as members:
        other = threading.Thread(target=members.reduce, args=(1, [4096]), kwargs={"skip": [A]})
        other.start()
        assert members.reduce(1, [64], skip=[B])[A].report.error_class is ErrorClass.JOB_FATAL
        other.join()
        assert [budget.value for budget in members.budgets.values()] == [UNLIMITED] * 2
        with ring(1, wire_dtype="bfloat16") as narrow, pytest.raises(Failure, match="bfloat16"):
            members.all[B].meet(A, narrow.all[A].card)


def test_a_buffer_is_reused_only_when_its_last_view_is_gone():
    buffers = SumBuffers(torch.device("cpu"))
    held = [np.asarray(buffers.take([100, 20])[1])[4:] for _ in range(MAX_BUFFERS)]
    assert buffers.take([100, 20]) is None
    address = held.pop(1).ctypes.data - 4
    sums = buffers.take([100, 20])
    assert sums[1].data_ptr() == address and buffers.buffer_of(sums, [100, 20]) is not None
    assert buffers.buffer_of(sums[::-1], [100, 20]) is None


@pytest.mark.slow
def test_without_a_compiler_a_cpu_falls_back_unless_the_loop_is_asked_for(monkeypatch, capfd):
    def missing():
        raise BuildError("no compiler")

    pytest.importorskip("nixl")
    gc.collect()  # loops of earlier tests need the library to be freed
    monkeypatch.setattr(native_loop, "library", missing)
    backends._check_system("cpu")
    with contextlib.closing(Members(1, stream=lambda blocks: CpuStream())) as members:
        assert backends._native_loop(A, members.all[A].engine) is None
    assert "polls in Python" in capfd.readouterr().err
    for value, message in (("native", "no compiler"), ("c++", "write native or python")):
        monkeypatch.setenv("FTHSDP_FTAR_LOOP", value)
        with pytest.raises(ConfigError, match=message):
            backends._check_variables()
            backends._check_system("cpu")


@pytest.mark.slow
def test_the_loops_agent_starts_no_thread_that_polls_by_itself():
    pytest.importorskip("nixl")
    cpu = torch.device("cpu")
    with contextlib.closing(NativeLoop.on_nixl(A, cpu)):  # the first agent starts UCX's shared threads
        before = set(os.listdir("/proc/self/task"))
        with contextlib.closing(NativeLoop.on_nixl(B, cpu)):
            assert len(set(os.listdir("/proc/self/task")) - before) == 1


@pytest.mark.parametrize("count", [2, 5])
def test_memory_traffic_matches_the_documented_figures(count):
    """Counted from the kernel's queue and the writes. A has registered sums, B has not."""
    chunk = 1 << 16
    for me, wire, whole, less in ((B, "float32", 10, 8), (A, "float32", 7, 5), (A, "bfloat16", 6, 4)):
        with ring(count, chunk_bytes=chunk, wire_dtype=wire) as members:
            members.reduce(1, [count * chunk])
            engine, writes = members.all[me].engine, UNLIMITED - members.budgets[me].value
            queue, item = engine._memory[0].reshape(-1, FIELDS)[: engine.first[-1]], engine.wire_item(0)
        kernel = sum(
            elements * (item * ((received >= 0) + (sent >= 0)) + 4 * ((own >= 0) + (kept >= 0)))
            for received, own, sent, kept, elements, *_ in queue.tolist()
        )
        assert kernel + 2 * writes * chunk // 4 * item == (whole * count - less) * chunk
