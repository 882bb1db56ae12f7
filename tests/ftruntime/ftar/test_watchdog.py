"""Collectives that wait on a GPU beside the script, with a model of NCCL. tests/cuda has whole jobs."""

import threading
import time
from concurrent.futures import FIRST_COMPLETED
from concurrent.futures import wait as wait_for
from contextlib import closing, contextmanager
from types import SimpleNamespace

import pytest

from conformance.allreduce import Ring
from ftruntime.ftar.library._watchdog import Watchdog
from ftruntime.ftar.library.collective import Collective
from ftruntime.ftar.library.rendezvous import Rendezvous
from ftruntime.ftar.waiting import failure
from ftruntime.protocol.errors import ErrorClass, ErrorReport
from tests.timeouts import unless_starved

BUCKETS = 4
LIMIT_S = 1.5
PATIENCE_S = 60.0


class Spinning:
    """A collective ends when all members have started it, or when its own member aborts.

    After it has started the collective number ``blocks_at``, the thread that sums blocks until its member
    aborts or until ``freed``. If that is ``in_launch``, the call blocks instead, and outlasts an abort.
    """

    aborts = True

    def __init__(self, blocks_at=0, in_launch=False):
        self.in_launch, self.launching, self.asked_in_launch = in_launch, set(), False
        self.blocks_at, self.freed, self.has_error = blocks_at, threading.Event(), False
        self.is_silent, self.launched_by = False, {}
        self.started, self.aborted_by, self.blocked = [0] * 3, {}, set()
        self.over = threading.Event()  # gives the round up

    def group(self, store, rank, size, seconds):
        def wait():
            if self.has_error:
                raise RuntimeError("remote error")

        def allreduce(tensors):
            wait()
            number = self.started[rank] = self.started[rank] + 1
            self.launched_by[rank, number] = threading.current_thread().name
            if self.in_launch and number == self.blocks_at:
                self.launching.add(rank)
                self.freed.wait(PATIENCE_S)
                self.launching.remove(rank)
            return SimpleNamespace(is_completed=lambda: is_completed(number), wait=wait)

        def is_completed(number):
            self.asked_in_launch |= rank in self.launching
            return (
                (min(self.started) >= number and not self.is_silent)
                or rank in self.aborted_by
                or self.has_error
            )

        return SimpleNamespace(allreduce=allreduce, rank=rank)

    def end(self, group, busy):
        self.aborted_by.setdefault(group.rank, threading.current_thread().name)

    @contextmanager
    def ring(self, limit_s=LIMIT_S):
        def join(me, dtype):
            def buckets(wanted):
                for bucket in Collective._buckets(member, wanted):
                    yield bucket
                    if bucket + 1 == self.blocks_at and not self.in_launch:
                        self.blocked.add(me.replica)
                        until(lambda: me.replica in self.aborted_by or self.freed.is_set())

            member = Collective(me, self, host="127.0.0.1", patience=limit_s)
            member._buckets = buckets
            return member

        with closing(Ring(join, 3, "float32")) as ring:
            try:
                yield ring
            finally:
                self.over.set()
                self.freed.set()

    def begin(self, ring, gradients, early=(0, 0, 0)):
        """Start a round in which each member has so many ``gradients``, and a pass that has ended with so
        many ``early`` ones. Return its futures and events."""
        events = [[None] * count for count in gradients]
        requests = ring.requests(ring.whole((0, 1, 2), (16,) * BUCKETS), given_up=self.over.is_set)
        for me, one in requests.items():
            requests[me] = one._replace(events=events[me.replica], early=lambda at=me.replica: early[at])
        return ring.start(requests), events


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
        until(lambda: library.started == [3, 1, 3] and library.blocked == {0, 2})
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
        time.sleep(3 * LIMIT_S)
        assert library.started == launched
        library.freed.set()
        complete(events)
        assert not failures(ring, started) and not library.aborted_by


@pytest.mark.real_time
@pytest.mark.parametrize("ending", ["all go on", "a network error", "one hangs"])
def test_a_member_with_fewer_early_buckets_is_spared_while_the_others_run_their_bodies(ending):
    library = Spinning()
    with library.ring() as ring:
        started, events = library.begin(ring, [3, 1, 3], early=[3, 1, 3])
        until(lambda: library.started == [3, 1, 3])
        time.sleep(3 * LIMIT_S)
        assert not library.aborted_by
        if ending == "all go on":
            complete(events)
            assert not failures(ring, started)
            return
        behind = started.pop(ring.ids[1])
        library.has_error = ending == "a network error"
        if ending == "one hangs":
            complete(events[::2])
        assert [report.accused for report in failures(ring, started)] == [
            () if library.has_error else (1,)
        ] * 2
        library.over.set()
        behind.result()


@pytest.mark.real_time
@pytest.mark.parametrize("hangs", [False, True])
def test_no_kernel_waits_for_the_body_of_a_member_that_has_had_fewer_early_buckets(hangs):
    """So a script that waits for its device gets to its last bucket."""
    library = Spinning()
    with library.ring() as ring:
        assert not failures(ring, library.begin(ring, [BUCKETS] * 3, early=[3, 1, 3])[0])
        started, events = library.begin(ring, [3, 1, 3], early=[3, 1, 3])
        until(lambda: min(library.started) == BUCKETS + 1)
        time.sleep(LIMIT_S / 5)
        assert library.started == [BUCKETS + 1] * 3
        behind = started.pop(ring.ids[1])
        complete(events[:: 2 if hangs else 1])
        assert [report.accused for report in failures(ring, started)] == [(1,), (1,)] * hangs
        library.over.set()
        behind.result()


def test_a_pass_that_gives_more_buckets_than_the_last_one_overlaps_too():
    library = Spinning()
    with library.ring(PATIENCE_S) as ring:
        assert not failures(ring, library.begin(ring, [BUCKETS] * 3, early=[3, 1, 3])[0])
        started, events = library.begin(ring, [3, 1, 3])
        until(lambda: library.started == [BUCKETS + 1] * 3)
        events[1].append(None)
        until(lambda: library.started == [BUCKETS + 2] * 3)
        complete(events)
        assert not failures(ring, started)


@pytest.mark.real_time
def test_a_member_whose_device_hangs_in_a_pass_that_its_host_has_ended_is_accused():
    library = Spinning()
    with library.ring() as ring:
        started, _ = library.begin(ring, [3, 1, 3], early=[3, 2, 3])
        hung = started.pop(ring.ids[1])
        assert [report.accused for report in failures(ring, started)] == [(1,), (1,)]
        library.over.set()
        hung.result()


@pytest.mark.real_time
def test_a_round_ends_without_a_launch_that_is_held_beside_the_script():
    library = Spinning(blocks_at=3, in_launch=True)  # an earlier bucket has had the same size
    with library.ring() as ring:
        started, _ = library.begin(ring, [3, 1, 3])
        hung = started.pop(ring.ids[1])
        until(lambda: library.launching == {0, 2})
        with unless_starved():
            assert not wait_for(started.values(), 5 * LIMIT_S).not_done
        assert [report.accused for report in failures(ring, started)] == [(1,), (1,)]
        assert library.launching == {0, 2} <= set(library.aborted_by)
        library.over.set()
        hung.result()


def test_a_launch_goes_to_another_thread_only_if_it_connects_or_an_earlier_collective_runs():
    library = Spinning()
    with library.ring(PATIENCE_S) as ring:
        started, events = library.begin(ring, [1, 1, 1])
        until(lambda: library.started == [1, 1, 1])
        events[0] += [None, None]
        until(lambda: (0, 3) in library.launched_by)
        complete(events)
        assert not failures(ring, started)
    assert [library.launched_by[0, number] == "ft-sums-call" for number in (1, 2, 3)] == [True, False, True]


@pytest.mark.real_time
@pytest.mark.parametrize("is_new", [False, True], ids=["beside the script", "in a new group"])
def test_a_member_is_spared_for_longer_than_one_timeout(is_new):
    library = Spinning()
    with library.ring(2 * LIMIT_S) as ring:
        if is_new:
            started, events = library.begin(ring, [BUCKETS, 0, BUCKETS])
        else:
            assert not failures(ring, library.begin(ring, [BUCKETS] * 3)[0])
            started, events = library.begin(ring, [3, 1, 3])
            until(lambda: library.started[1] == BUCKETS + 1)
        until(lambda: library.started[0] > library.started[1])
        time.sleep(1.4 * 2 * LIMIT_S)
        complete(events)
        with unless_starved():
            assert not failures(ring, started) and not library.aborted_by


@pytest.mark.real_time
def test_a_silent_network_times_out_while_all_launches_are_held():
    library = Spinning(blocks_at=3, in_launch=True)
    library.is_silent = True
    with library.ring() as ring:
        started, _ = library.begin(ring, [3, 3, 3])
        until(lambda: library.launching == {0, 1, 2})
        with unless_starved():
            assert wait_for(started.values(), 5 * LIMIT_S, FIRST_COMPLETED).done
        library.over.set()
        reports = failures(ring, started)
        assert any("timed out" in one.reason for one in reports) and not any(one.accused for one in reports)


@pytest.mark.real_time
def test_a_launch_that_is_held_by_long_work_is_spared_and_at_first_not_disturbed():
    library = Spinning(blocks_at=3, in_launch=True)
    library.is_silent = True
    with library.ring(2 * LIMIT_S) as ring:
        started, events = library.begin(ring, [3, 3, 3])
        until(lambda: library.launching == {0, 1, 2})
        library.is_silent = False
        time.sleep(LIMIT_S / 2)
        with unless_starved():  # the watchdog may ask if this thread wakes under a second late
            assert not library.asked_in_launch
        time.sleep(4 * LIMIT_S)
        library.freed.set()
        complete(events)
        with unless_starved():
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
                query=lambda due_s=began_s + bucket * 1.1 * LIMIT_S: time.monotonic() > due_s
            )
            events[0].append(event), events[2].append(event)
        time.sleep(2.9 * LIMIT_S)
        library.freed.set()
        complete(events)
        with unless_starved():  # the limit expires if this thread wakes a second late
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


@pytest.mark.parametrize("cause", ["a member of 0.10", "a slow store"])
def test_a_ring_that_cannot_share_its_counts_sums_after_the_backward_pass(monkeypatch, cause):
    def lowest_offer(self, *arguments, plain=Rendezvous.lowest_offer):
        asked.add(self._me.replica)
        if cause == "a slow store":
            raise failure(ErrorClass.PEER_LOST, "timed out", (0,))
        return plain(self, *arguments)

    library, asked = Spinning(), set()
    monkeypatch.setattr(Rendezvous, "lowest_offer", lowest_offer)
    if cause == "a member of 0.10":
        say = Rendezvous.say
        monkeypatch.setattr(Rendezvous, "say", lambda *given: "offer" in given or say(*given))
    with library.ring(PATIENCE_S) as ring:
        futures, events = library.begin(ring, [3, BUCKETS, 3])
        until(lambda: asked == {0, 2} and library.started[1] == BUCKETS)
        assert library.started == [0, BUCKETS, 0]
        complete(events)
        assert not failures(ring, futures)
