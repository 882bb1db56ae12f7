"""Members of a ring on CPU tensors: one a thread, on the wire of one process. Kernels are interpreted."""

import ctypes
import threading
import time
from contextlib import nullcontext

import numpy as np
import torch

from ftruntime.driver.ring_bytes import ITEM, adder
from ftruntime.ftar.communicator import Communicator
from ftruntime.ftar.device.engine import Engine
from ftruntime.ftar.device.stream import InterpreterStream
from ftruntime.ftar.exchange import Patience
from ftruntime.ftar.native.loop import NativeLoop, _call
from ftruntime.ftar.transport.nixl_wire import agent_name
from ftruntime.protocol.geometry import geometry
from ftruntime.protocol.ids import MemberId
from ftruntime.seams import Failure, Summing
from tests.ftruntime.ftar.memory_wire import MemoryWire, Net

QUICK = Patience(chunk=20.0, kernel=20.0, retries=5)
UNLIMITED = 1 << 60
BOUND_S = 180  # whatever happens, no test waits for longer


def loop_in_memory(me, budget=None):
    """A native loop that connects threads of this process. ``budget`` delays or fails writes (see
    memory_transport.h)."""
    budget = ctypes.c_int64(UNLIMITED) if budget is None else budget
    loop = NativeLoop(_call("in_memory", agent_name(me).encode(), ctypes.byref(budget)))
    loop._registered[ctypes.addressof(budget)] = budget
    return loop


class CountingEngine(Engine):
    revoked = 0  # how often the slots were replaced because an old write could still reach them

    def swap_receive_slots(self, spare):
        self.revoked += 1
        return super().swap_receive_slots(spare)


def wait_until(condition):
    until = time.monotonic() + BOUND_S / 3
    while not condition():
        assert time.monotonic() < until, "it never happened"
        time.sleep(1e-3)


def padded(size):
    return -(-size // 16) * 16


def gradients(sizes, dtype, seed):
    """A tensor of bytes for each bucket, with numbers of many magnitudes in it."""
    chance = torch.Generator().manual_seed(seed)
    found = []
    for size in sizes:
        count = padded(size) // ITEM[dtype]
        numbers = torch.randn(count, generator=chance) * 2.0 ** torch.randint(
            -8, 8, (count,), generator=chance
        )
        found.append(numbers.to(getattr(torch, dtype)).view(torch.uint8))
    return found


def zeros(sizes):
    return [torch.zeros(padded(size), dtype=torch.uint8) for size in sizes]


def reference(members_grads, sizes, dtype, chunk_bytes, slots):
    """The sums as the protocol defines them: each chunk along the ring, from the member that begins it."""
    count, add = len(members_grads), adder(dtype)
    shape = geometry(tuple(sizes), count, chunk_bytes, slots)
    totals = [np.zeros(size, np.uint8) for size in sizes]
    for bucket, size in enumerate(sizes):
        for partition in range(count):
            start, end = (
                partition * shape.partition_bytes(bucket),
                (partition + 1) * shape.partition_bytes(bucket),
            )
            start, end = min(start, size), min(end, size)
            total = members_grads[partition][bucket].numpy()[start:end].copy()
            for step in range(1, count):
                own = members_grads[(partition + step) % count][bucket].numpy()[start:end]
                add(total, own, total)
            totals[bucket][start:end] = total
    return totals


class Members:
    """``count`` communicators that have met. ``close`` ends their threads.

    loop: "python"; "native", where odd replicas sum into plain memory and even ones into registered sums
    """

    def __init__(
        self,
        count,
        dtype="float32",
        *,
        chunk_bytes=256,
        slots=4,
        blocks=1,
        patience=QUICK,
        quiet=0.05,
        stream=InterpreterStream,
        loop="python",
        wire_dtype="",
        tile_bytes=256,
    ):
        self.loop, self.wire_dtype, self.tile_bytes = loop, wire_dtype, tile_bytes
        self.budgets = {}  # of writes, of each native loop
        self.dtype, self.chunk_bytes, self.slots = dtype, chunk_bytes, slots
        self.damage = lambda there: None
        self.intruders = []  # writes of an earlier round that landed in slots that are in use
        self.net = Net(landed=self._landed)
        self.blocks, self.stream = blocks, stream
        self.patience, self.quiet = patience, quiet
        self.all = {}
        for replica in range(count):
            self.add(MemberId(replica, 1))

    def add(self, me):
        """A member that all others meet, and that meets them."""
        engine = CountingEngine(
            self.stream(self.blocks), self.slots, self.chunk_bytes, self.dtype, blocks=self.blocks,
            threads=32, tile_bytes=self.tile_bytes, wire_dtype=self.wire_dtype,
        )  # fmt: skip
        wire = MemoryWire(self.net, me, engine.sent, engine.received)
        self.budgets[me] = ctypes.c_int64(UNLIMITED)
        loop = loop_in_memory(me, self.budgets[me]) if self.loop == "native" else None
        one = Communicator(engine, wire, me, loop=loop, patience=self.patience, quiet=self.quiet)
        for other in self.all.values():
            other.meet(me, one.card)
            one.meet(other.me, other.card)
        self.all[me] = one
        return one

    def _landed(self, source, target, there, word):
        one = self.all[target]
        if word.round != one._begun and np.shares_memory(there, one.engine.received.numpy()):
            self.intruders.append((source, target, word))
        self.damage(there)

    @property
    def ids(self):
        return tuple(sorted(self.all))

    def reduce(
        self, round, sizes, *, members=None, seed=0, given_up=None, skip=(), silent=(), watch=nullcontext
    ):
        """A round of ``members``, each on its thread; returns {member: sums or what it raised}.

        skip: do not come. silent: contribute nothing. watch: entered by each thread for its call"""
        members = members or self.ids
        grads = {me: gradients(sizes, self.dtype, 1000 * seed + me.replica) for me in members}
        for me in members if silent else ():  # a sum of negative zeros must keep its sign
            for own in grads[me]:
                own.view(getattr(torch, self.dtype))[:: 1 if me in silent else 7] = -0.0
        found, failed = {}, threading.Event()

        def run(me):
            sums = (me.replica % 2 == 0 and self.all[me].sum_buffers(sizes)) or zeros(sizes)
            for total in sums:
                total.fill_(0x5A)
            try:
                own = None if me in silent else grads[me]
                with watch():
                    self.all[me].all_reduce(
                        Summing(round, members, tuple(sizes), own, sums, given_up or failed.is_set)
                    )
                found[me] = [total.numpy()[:size] for total, size in zip(sums, sizes, strict=True)]
            except BaseException as error:
                found[me] = error.with_traceback(None) if isinstance(error, Failure) else error
                failed.set()

        threads = [threading.Thread(target=run, args=(me,), daemon=True) for me in members if me not in skip]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(BOUND_S)
            assert not thread.is_alive(), "a member did not come to an end"
        self.grads = ordered = [grads[me] for me in members]
        self.expected = reference(ordered, sizes, self.dtype, self.chunk_bytes, self.slots)
        return found

    def check(self, found):
        """Every member has the reference's bits, and nothing landed where it should not."""
        assert not self.intruders
        for me, sums in found.items():
            assert not isinstance(sums, BaseException), f"{me}: {sums!r}"
            for bucket, (total, expected) in enumerate(zip(sums, self.expected, strict=True)):
                assert np.array_equal(total, expected), f"{me} has other bits in bucket {bucket}"

    def close(self):
        for one in self.all.values():
            one.close()
