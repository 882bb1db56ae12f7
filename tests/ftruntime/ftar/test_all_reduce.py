"""The whole back end on CPU tensors: kernels, wire and control give the bits that the protocol defines."""

import contextlib
import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import ClassVar

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from ftruntime.ftar.device.processor import CpuStream
from ftruntime.ftar.device.stream import InterpreterStream
from ftruntime.ftar.waiting import DOZE_S
from ftruntime.seams import Failure, Summing

from .members import BOUND_S, Members, zeros

UNEVEN = (1001, 0, 1, 700)  # elements of the buckets: odd ones, an empty one, and one with one element


def processor(blocks):
    return CpuStream()


@pytest.fixture(params=["python", "native"])
def ring(request):
    made = []

    def make(*arguments, **options):
        made.append(Members(*arguments, loop=request.param, **options))
        return made[-1]

    yield make
    for members in made:
        members.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    "dtype, item, count, slots", [("float32", 4, 2, 4), ("bfloat16", 2, 3, 2), ("float16", 2, 4, 8)]
)
def test_sums_equal_the_reference_bit_for_bit(ring, dtype, item, count, slots):
    members = ring(count, dtype, slots=slots, chunk_bytes=512, tile_bytes=1024)
    members.check(members.reduce(1, [item * elements for elements in UNEVEN]))


@pytest.mark.parametrize(
    "stream, count",
    [pytest.param(InterpreterStream, 2, marks=pytest.mark.slow), (processor, 5)],
    ids=["kernel", "processor"],
)
def test_bfloat16_on_the_wire_rounds_once_for_each_member_and_spares_small_buckets(ring, stream, count):
    members = ring(count, wire_dtype="bfloat16", chunk_bytes=8192, tile_bytes=4096, stream=stream)
    found = members.reduce(1, [4 * 20_000, 4 * 5])
    grads = torch.stack([own[0].view(torch.float32) for own in members.grads])
    parts = []
    for first, part in enumerate(grads.chunk(count, dim=1)):
        total = torch.zeros(part.shape[1])
        for share in part.roll(-first, 0):
            total = (total + share).bfloat16().float()
        parts.append(total)
    members.expected[0] = torch.cat(parts).view(torch.uint8).numpy()
    members.check(found)
    error = (torch.cat(parts) - grads.double().sum(0)).abs()
    assert (error <= count * 2**-8 * grads.abs().sum(0)).all(), "the bound of docs/gpus.md"


@pytest.mark.parametrize("stream", [InterpreterStream, processor], ids=["kernel", "processor"])
def test_a_member_that_contributes_zeros_gets_the_sums_too(ring, stream):
    members = ring(3, chunk_bytes=1024, tile_bytes=1024, stream=stream)
    for round, silent in enumerate([members.ids[1:2], members.ids[1:]], start=1):
        members.check(members.reduce(round, [4 * 700, 4], silent=silent))


@pytest.mark.slow
@pytest.mark.parametrize("dtype, item", [("float32", 4), ("bfloat16", 2), ("float16", 2)])
@pytest.mark.parametrize("count, slots", [(2, 4), (5, 1), (12, 3)])
def test_the_cpu_stream_gives_the_same_bits_as_the_kernel(ring, dtype, item, count, slots):
    members = ring(count, dtype, slots=slots, chunk_bytes=512, stream=processor)
    sizes = [item * elements for elements in UNEVEN]
    for round in (1, 2):
        members.check(members.reduce(round, sizes, seed=round))


@pytest.mark.parametrize("slots", [1, 2, 3, 8])
def test_sums_are_correct_with_any_number_of_slots(ring, slots):
    members = ring(2, slots=slots, chunk_bytes=64, stream=processor)
    members.check(members.reduce(1, [4 * 500]))


@pytest.mark.parametrize("chunks", [1, 2, 7, 64])
def test_sums_are_correct_with_up_to_64_chunks_in_a_partition(ring, chunks):
    members = ring(2, chunk_bytes=16, slots=4, stream=processor)
    members.check(members.reduce(1, [2 * 16 * chunks]))


@pytest.mark.slow
def test_two_thread_blocks_share_the_work(ring):
    members = ring(2, blocks=2, chunk_bytes=2048)
    members.check(members.reduce(1, [4 * 3000]))


def test_a_sole_members_sum_is_its_own_gradient(ring):
    members = ring(1)
    members.check(members.reduce(1, [4 * 10, 0, 4]))
    members.check(members.reduce(2, [4 * 10] * 34))
    members.check(members.reduce(3, [4 * 10, 0], silent=members.ids))


class Event:
    """Of a device that comes to it after ``looks`` looks."""

    def __init__(self, looks, passed):
        self.looks, self.passed = looks, passed

    def query(self):
        self.looks -= 1
        if self.looks == 0:
            self.passed()
        return self.looks <= 0


@pytest.mark.parametrize("count", [1, 2])
def test_no_kernel_is_launched_before_the_device_has_passed_its_event(ring, count):
    """Neither before the gradient is there nor before the memory of its sum is free: time-outs begin then."""
    sizes, happened = (64,), []
    members = ring(count, stream=processor)
    for me, one in members.all.items():
        one.engine.buffers = lambda bucket, me=me, buffers=one.engine.buffers: (
            happened.append((me, "launched")) or buffers(bucket)
        )

    def reduce(me):
        begins, event = (
            Event(looks, lambda what=what: happened.append((me, what)))
            for looks, what in ((3, "free"), (9, "there"))
        )
        wanted = Summing(1, members.ids, sizes, zeros(sizes), zeros(sizes), events=[event], begins=begins)
        members.all[me].all_reduce(wanted)

    threads = [threading.Thread(target=reduce, args=(me,), daemon=True) for me in members.ids]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(BOUND_S)
    for me in members.ids:
        assert [what for who, what in happened if who == me] == ["free", "there", "launched"]


def test_members_may_change_between_rounds(ring):
    members = ring(4, chunk_bytes=512, quiet=20.0, stream=processor)
    ids, sizes = members.ids, [4 * 900]
    for round, present in enumerate([ids, ids[1:], (ids[0], ids[2], ids[3]), ids[2:], ids], start=1):
        members.check(members.reduce(round, sizes, members=present, seed=round))
    assert [one.engine.revoked for one in members.all.values()] == [0] * 4, (
        "nothing went wrong, so nothing is taken away"
    )


class Allocations(TorchDispatchMode):
    """Notes what gives a tensor memory of its own, on the thread that has entered it."""

    made: ClassVar = []

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if any(returned.alias_info is None for returned in func._schema.returns):
            self.made.append(str(func))
        return func(*args, **(kwargs or {}))


def test_nothing_is_allocated_after_the_first_round(ring, monkeypatch):
    """Also when a round fails, and slots are taken away from a member that stands still."""
    monkeypatch.setattr(Allocations, "made", [])
    members = ring(3, stream=processor)
    victim, sizes, looks = members.ids[1], [4 * 300, 4], itertools.count()
    members.check(members.reduce(1, sizes, watch=Allocations))
    members.net.stop(victim)
    members.budgets[victim].value = 0
    found = members.reduce(2, sizes, watch=Allocations, given_up=lambda: next(looks) > 300)
    assert all(isinstance(outcome, Failure) for outcome in found.values())
    others = (members.ids[0], members.ids[2])
    members.check(members.reduce(3, sizes, members=others, watch=Allocations))
    grants = members.all[others[1]].grants
    assert members.all[others[1]].engine.revoked == 1 and len(grants.spare) + len(grants.reserved) == 1
    assert not Allocations.made


@pytest.mark.parametrize(("count", "loop"), [(1, "python"), (2, "python"), (2, "native")])
def test_a_member_sleeps_until_there_is_news_of_its_gradient(count, loop):
    polls = []
    with contextlib.closing(Members(count, loop=loop, stream=processor)) as ring:
        ones = [torch.ones(4).view(torch.uint8)]
        first = Summing(1, ring.ids, (16,), ones, [], lambda: polls.append(0), events=[])
        rounds = [first._replace(sums=zeros([16]), news=threading.Event()) for _ in ring.ids]
        with ThreadPoolExecutor() as threads:
            began_s = time.monotonic()
            done = [
                threads.submit(ring.all[me].all_reduce, r) for me, r in zip(ring.ids, rounds, strict=True)
            ]
            time.sleep(0.3)
            idle_polls = len(polls) / count - (time.monotonic() - began_s) / DOZE_S
            first.events.append(None)
            for wanted in rounds:
                wanted.news.set()
            assert [future.exception(BOUND_S) for future in done] == [None] * count
    assert idle_polls < 10 and all(r.sums[0].view(torch.float32).tolist() == [count] * 4 for r in rounds)
