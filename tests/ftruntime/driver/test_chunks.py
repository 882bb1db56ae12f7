"""Tests how chunks travel: joined, without copies, over replaced connections, and in long queues."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

from benchmarks.ftar.wire import Sums
from ftruntime.driver.handlers.chunks import Chunks
from ftruntime.protocol import events as e
from ftruntime.protocol import messages as m
from ftruntime.protocol.config import Ftar, JobConfig
from ftruntime.wire import QUEUED
from tests.ftruntime.wire.pair import turn_until


def rig(buckets, handle=None):
    config = JobConfig(ftar=Ftar(buckets=buckets, sums="ftar"))
    links = SimpleNamespace(room=QUEUED, silent_s=0.0)
    return SimpleNamespace(settings=SimpleNamespace(config=config), links=links, handle=handle)


def test_a_reconnect_is_reported_even_when_no_ring_is_running():
    """Or checksums that were on their way are never said again, and the round waits for them."""
    reported = []
    chunks = Chunks(rig([64], reported.append))
    chunks.reconnected((1, 0), "reset")
    assert reported == [e.Reconnected(1)]
    chunks.open(4, 2)
    chunks.reconnected((1, 0), "reset")
    assert reported[1:] == [e.Transient(4, 1, "reset")]


def test_a_tapping_catcher_may_be_sent_a_whole_large_round_at_once():
    """An all-reduce beside the protocol finishes all chunks together. Beyond 4 GiB nobody could catch up."""
    large = rig([3 << 30, 3 << 30])
    Chunks(large)
    assert large.links.room > 6 << 30


@pytest.fixture
def ring():
    """Makes members that sum over real sockets. Each notes the number and the size of the frames it gets."""
    made = []

    def make(members, size, chunk, slots=8):
        made.extend(Sums(index, members, size, chunk, slots) for index in range(members))
        together(lambda member: member.meet([other.links.endpoint for other in made]), made)
        for member in made:
            member.frames = []
            member.chunks.arrived = partial(noted, member.frames, member.chunks.arrived)
            member.grads = member.pool.take(size)
            member.grads.view(np.float32)[:] = np.arange(size // 4) % 1009 * (member.index + 1)
        return made

    yield make
    for member in made:
        member.links.close()


def noted(frames, arrived, source, first, size):
    frames.append((first.seq, size))
    return arrived(source, first, size)


def together(act, members):
    with ThreadPoolExecutor(len(members)) as threads:
        return list(threads.map(act, members, timeout=100))


def check_sums(members):
    expected = sum(member.grads.view(np.float32) for member in members)
    for sums in together(lambda member: member.sum(member.grads), members):
        assert np.array_equal(sums.view(np.float32), expected)


@pytest.mark.parametrize(
    ("members", "size", "chunk", "slots"),
    [(2, 4 * 1111, 64, 8), (3, 4 * 1001, 48, 5), (4, 4 * 33, 16, 8), (3, (5 << 20) + 4, 256 << 10, 8)],
)
def test_neighbouring_chunks_travel_in_one_frame_and_give_exact_sums(ring, members, size, chunk, slots):
    made = ring(members, size, chunk, slots)
    check_sums(made)
    assert all(chunk < max(size for _, size in member.frames) <= slots // 2 * chunk for member in made)


def test_chunks_that_are_sent_again_travel_alone(ring):
    """A frame that begins with a duplicate is discarded, and new chunks in it would be lost."""
    sender, receiver = ring(2, 512, 64)
    sender.begin(sender.grads)
    receiver.begin(receiver.grads)
    turn_until(sender.loop, lambda: sender.ring.posted == 4)
    sender._heard((1, 0), m.Join(1, 1, 1, 0), None)
    turn_until(receiver.loop, lambda: len(receiver.frames) == 5)
    assert receiver.frames == [(0, 256), (0, 64), (1, 64), (2, 64), (3, 64)]


def test_a_late_neighbour_reads_the_true_chunks_of_a_round_whose_memory_the_sender_has_freed(ring):
    """The socket has only references to the pages. If they were used again, the sums would be wrong."""
    size = 1 << 20
    sender, receiver = ring(2, size, size // 2)
    expected = (sender.grads.view(np.float32) + receiver.grads.view(np.float32))[: size // 8]
    receiver.begin(receiver.grads)
    sender.begin(sender.grads)
    turn_until(sender.loop, lambda: sender.ring.posted and sender.links.drained)
    sender.chunks.close(1)
    sender.rounds.clear()
    sender.grads = None
    assert sender.pool.used == 0
    for block in [sender.pool.take(size) for _ in range(2)]:
        block.fill(0)
    turn_until(receiver.loop, lambda: receiver.frames)
    assert np.array_equal(receiver.rounds[1].sums[0].view(np.float32)[: size // 8], expected)


def test_the_memory_of_an_acknowledged_round_is_used_again(ring):
    size = 1 << 20
    made = ring(2, size, size // 2)
    check_sums(made)
    assert all(member.pool.free == size for member in made)
