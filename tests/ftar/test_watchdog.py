"""Collectives that wait on a GPU beside the script, with a model of NCCL. tests/cuda has whole jobs."""

import threading
import time
from contextlib import closing, contextmanager
from types import SimpleNamespace

import pytest

from conformance.allreduce import Ring
from ftruntime.ftar.library._watchdog import Watchdog
from ftruntime.ftar.library.collective import Collective
from ftruntime.ftar.library.rendezvous import Rendezvous
from ftruntime.protocol.errors import ErrorClass, ErrorReport

BUCKETS = 4
LIMIT_S = 1.5
PATIENCE_S = 60.0


class Spinning:
    """A collective ends when all members have started it, or when its own member aborts.

    After it has started the collective number ``blocks_at``, the call blocks until then or until ``freed``.
    """

    aborts = True

    def __init__(self, blocks_at=0):
        self.blocks_at, self.freed, self.has_error = blocks_at, threading.Event(), False
        self.started, self.aborted_by = [0] * 3, {}
        self.over = threading.Event()  # gives the round up

    def group(self, store, rank, size, seconds):
        def wait():
            if self.has_error:
                raise RuntimeError("remote error")

        def allreduce(tensors):
            wait()
            number = self.started[rank] = self.started[rank] + 1
            while number == self.blocks_at and rank not in self.aborted_by and not self.freed.wait(0.01):
                pass
            return SimpleNamespace(
                is_completed=lambda: min(self.started) >= number or rank in self.aborted_by or self.has_error,
                wait=wait,
            )

        return SimpleNamespace(allreduce=allreduce, rank=rank)

    def end(self, group, busy):
        self.aborted_by.setdefault(group.rank, threading.current_thread().name)

    @contextmanager
    def ring(self, limit_s=LIMIT_S):
        def join(me, dtype):
            return Collective(me, self, host="127.0.0.1", patience=limit_s)

        with closing(Ring(join, 3, "float32")) as ring:
            try:
                yield ring
            finally:
                self.over.set()

    def begin(self, ring, gradients):
        """Start a round in which each member has so many ``gradients``. Return its futures and events."""
        events = [[None] * count for count in gradients]
        requests = ring.requests(ring.whole((0, 1, 2), (16,) * BUCKETS), given_up=self.over.is_set)
        return ring.start(
            {me: one._replace(events=events[me.replica]) for me, one in requests.items()}
        ), events


def complete(events):
    for own in events:
        own.extend([None] * (BUCKETS - len(own)))


def until(done):
    deadline_s = time.monotonic() + PATIENCE_S
    while not done():
        assert time.monotonic() < deadline_s
        time.sleep(0.01)


def failures(ring, started):
    return [one for one in ring.finish(started).values() if isinstance(one, ErrorReport)]


@pytest.mark.real_time
@pytest.mark.parametrize("stuck", ["the script", "the allocator", "the driver"])
def test_members_that_never_reach_their_last_bucket_accuse_only_the_one_that_hangs(monkeypatch, stuck):
    library = Spinning(blocks_at=0 if stuck == "the script" else 3)
    if stuck == "the driver":  # of the healthy members, which then cannot see what has finished
        ask = Watchdog._ask_device
        monkeypatch.setattr(
            Watchdog, "_ask_device", lambda one: one._rendezvous._me.replica == 1 and ask(one)
        )
    with library.ring() as ring:
        started, _ = library.begin(ring, [3, 1, 3])
        hung = started.pop(ring.ids[1])
        assert [report.accused for report in failures(ring, started)] == [(1,), (1,)]
        library.over.set()
        assert hung.result().error_class is ErrorClass.TRANSIENT
        assert stuck == "the script" or library.aborted_by[0] == library.aborted_by[2] == "ft-sums-watchdog"


@pytest.mark.parametrize("cause", ["given up", "remote error"])
def test_a_blocked_member_is_freed_without_a_timeout(cause):
    library = Spinning(blocks_at=3)
    with library.ring(limit_s=1000) as ring:
        started, _ = library.begin(ring, [3, 1, 3])
        until(lambda: library.started == [3, 1, 3])
        hung = started.pop(ring.ids[1])
        library.has_error = cause == "remote error"
        if cause == "given up":
            library.over.set()
        assert [cause in report.reason for report in failures(ring, started)] == [True, True]
        library.over.set()
        hung.result()
        assert library.aborted_by[0] == library.aborted_by[2] == "ft-sums-watchdog"


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("gradients", "blocks_at", "launched"),
    [([3, 3, 3], 0, [3, 3, 3]), ([3, 3, 3], 2, [2, 2, 2]), ([3, 0, 3], 0, [0, 0, 0])],
    ids=["an evaluation follows the pass", "all wait in cudaFree", "one is late, and the others evaluate"],
)
def test_a_long_step_in_which_nobody_waits_for_another_is_spared(gradients, blocks_at, launched):
    library = Spinning(blocks_at)
    with library.ring() as ring:
        started, events = library.begin(ring, gradients)
        until(lambda: library.started == launched)
        time.sleep(2 * LIMIT_S)
        assert library.started == launched
        library.freed.set()
        complete(events)
        assert not failures(ring, started) and not library.aborted_by


@pytest.mark.real_time
def test_a_member_whose_device_still_computes_is_spared():
    """Its host is far ahead, and waits in cudaFree. Another member has started one collective less."""
    library = Spinning(blocks_at=2)
    with library.ring() as ring:
        started, events = library.begin(ring, [2, 1, 2])
        until(lambda: library.started == [2, 1, 2])
        began_s = time.monotonic()
        for bucket in (1, 2):
            event = SimpleNamespace(
                query=lambda due_s=began_s + bucket * 0.6 * LIMIT_S: time.monotonic() > due_s
            )
            events[0].append(event), events[2].append(event)
        time.sleep(1.7 * LIMIT_S)
        library.freed.set()
        complete(events)
        assert not failures(ring, started) and not library.aborted_by


@pytest.mark.real_time
def test_a_network_error_after_a_long_forward_pass_accuses_nobody():
    library = Spinning()
    with library.ring() as ring:
        started, events = library.begin(ring, [0, 0, 0])
        time.sleep(LIMIT_S)
        library.has_error = True
        complete(events)
        assert [report.accused for report in failures(ring, started)] == [()] * 3


def test_a_ring_with_a_member_of_0_10_sums_after_the_backward_pass(monkeypatch):
    def started(self, *arguments, plain=Rendezvous.started):
        announced.add(self._me.replica)
        if self._me.replica != 1:
            plain(self, *arguments)

    library, announced = Spinning(), set()
    monkeypatch.setattr(Rendezvous, "started", started)
    with library.ring(PATIENCE_S) as ring:
        futures, events = library.begin(ring, [3, BUCKETS, 3])
        until(lambda: len(announced) == 3 and library.started[1] == BUCKETS)
        assert library.started == [0, BUCKETS, 0]
        complete(events)
        assert not failures(ring, futures)
