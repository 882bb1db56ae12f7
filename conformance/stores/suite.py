"""What every consensus store must do (design 3.2, ``ftruntime.protocol.store``).

To test your own store::

    class TestMine(ConsensusStoreConformance):
        capabilities = frozenset({"durable", "relayed", "seats"})

        @pytest.fixture
        def served(self, tmp_path):
            server = start_my_store(tmp_path)
            yield Served.at(f"mine://127.0.0.1:{server.port}", server.restart)  # as in FTHSDP_STORE
            server.kill()
"""

from __future__ import annotations

import itertools
import operator
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, ClassVar, Final

import pytest

from conformance.broken import Broken, Misuse, cut, difference, hold
from conformance.processes import Pool, Unsendable, packed, results
from conformance.suite import NOT_RUN, RUN_AGAIN, Conformance, needs
from ftruntime.observe import Report
from ftruntime.protocol import store as s
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.registry import genesis, register
from ftruntime.stores import Client, RankEndpoint
from ftruntime.wire import Endpoint

from . import describe
from .machine import hold_against_register
from .member import AGAIN_S, Member, Place, Served, no_server
from .relay import Relay
from .remote import adds_up, begin_watch, end_watch, look, swap, write, written
from .values import CONFIG, TTL, cas, following, heads, record

SWAPS: Final = 2000  # of members that swap at once, within ``SWAPS_S``
SWAPS_S: Final = 60.0  # only a very slow store is asked less often
PAUSE_S: Final = 5.0  # for which a process is stopped at most: it may hold a lock
PENDING: Final = 300  # changes in a burst that a watcher must receive


class ConsensusStoreConformance(Conformance):
    """Tests a consensus store. Inherit from it, and let the fixture ``served`` return a new ``Served``."""

    SEAMS: ClassVar = (Client,)
    CAPABILITIES: ClassVar = {
        "durable": "what was answered may be lost when the store dies",
        "relayed": "it is not reached through one TCP endpoint, so no connection to it can be cut",
        "seats": "it does not tell ranks where the others listen",
    }

    INAPPLICABLE: ClassVar = frozenset({"relayed"})

    patience_s: ClassVar[float] = 60.0  # timeout for every expected event
    examples: ClassVar[int] = 15  # sequences of requests that are drawn
    crowd: ClassVar[int] = 24  # members that ask at once

    @pytest.fixture
    def place(self, served: Served) -> Iterator[Place]:
        if not isinstance(served, Served):
            raise Misuse(f"the fixture 'served' gives {cut(served, 80)}, and not a conformance.stores.Served")
        place = Place(served, self.patience_s)
        yield place
        place.close()

    @pytest.fixture
    def relay(self, served: Served) -> Iterator[Relay]:
        relay = Relay(served.endpoint)
        yield relay
        relay.close()

    # -- other processes -------------------------------------------------------------------------

    def _packed(self, work: Callable[..., Any], place: Place, *more: Any) -> bytes:
        """Pickle ``work`` for another process; skips the test if that is impossible."""
        served, module = place.served, sys.modules.get(type(self).__module__)
        try:
            return packed(work, (served.connect, served.endpoint, self.patience_s, *more), module)
        except Unsendable as error:
            pytest.skip(f"Served.connect cannot be sent to another process: {error}")

    def _is_alone(self) -> None:
        """End a test in which other processes did not see this process's writes.

        The test is skipped, since the store may exist only within one process. But a class that names
        "relayed" (access over TCP) in ``capabilities`` or ``does_not_apply`` describes a store that processes
        share, so its test fails.
        """
        if {"relayed"} & {*self.capabilities, *self.does_not_apply}:
            raise Broken("another process reads what this one has written", "it reads nothing")
        pytest.skip("it lives in the memory of one process, and other processes have a store of their own")

    def _restart(self, place: Place) -> None:
        """Restart the store and, if it has a TCP endpoint, check that this broke an open connection."""
        if "relayed" not in self.capabilities:
            return place.restart()
        at = place.served.endpoint
        with socket.create_connection((at.host, at.port), 10.0) as before:
            place.restart()
            before.settimeout(10.0)
            try:
                while before.recv(4096):
                    pass
            except TimeoutError:
                raise Misuse("Served.restart does not kill the store: an old connection is open") from None
            except OSError:
                pass

    # -- the head --------------------------------------------------------------------------------

    def test_g3_an_empty_store_shows_nothing(self, place: Place) -> None:
        equal(place.member().read(), s.View(None, (), ()))

    def test_g3_of_two_that_swap_one_is_refused_and_sees_why(self, place: Place) -> None:
        near, far = place.members(2)
        first, second = heads(2)
        equal(near.ask(cas(None, first)), s.CasDone(True, first))
        equal(far.ask(cas(None, first)), s.CasDone(False, first))
        equal(far.ask(cas(first, second)), s.CasDone(True, second))
        for member in (near, far):
            equal(member.read().head, second)

    def test_g3_many_that_swap_at_once_win_once_each(self, place: Place) -> None:
        """Race thousands of compare-and-set requests, since a bug that lets two of them win may be rare."""
        members, before, end = place.members(8), None, time.monotonic() + SWAPS_S
        for number in range(SWAPS // len(members)):
            head = following(before, number)
            calls = [member.send(cas(before, head)) for member in members]
            for member, call in zip(members, calls, strict=True):
                member.answer(call)
            answers: list[list[Any]] = [m.answers[call] for m, call in zip(members, calls, strict=True)]
            hold(all(len(replies) == 1 for replies in answers), "one answer to a request", "several")
            taken = sum(replies[0].taken for replies in answers)
            hold(taken == 1, f"one of {len(members)} swaps for one head is taken", f"{taken} were")
            for replies in answers:
                equal(replies[0].head, head)
            before = head
            if time.monotonic() > end:
                break

    def test_g3_a_change_to_another_head_of_the_same_number_is_refused(self, place: Place) -> None:
        """A store restored from a backup reuses version numbers. A CAS that was meant for a lost head must
        not succeed against the head that now has its number."""
        first = following(None, 0)
        lost, stands = following(first, 1), following(first, 2)
        member = place.member()
        for before, head in ((None, first), (first, stands)):
            equal(member.ask(cas(before, head)), s.CasDone(True, head))
        assert lost.order == stands.order
        equal(member.ask(cas(lost, following(lost, 2))), s.CasDone(False, stands))

    def test_g3_a_large_head_comes_through(self, place: Place) -> None:
        big = JobConfig(replicas=1000, ranks_per_replica=1)
        head = genesis(big)
        for replica in range(0, 1000, 250):
            head = register(big, head, replica, "n" * 500, 0)[0]
        member = place.member()
        equal(member.ask(cas(None, head)), s.CasDone(True, head))
        equal(place.member().read().head, head)

    @needs("relayed")
    def test_g3_a_swap_whose_answer_is_lost_is_never_said_to_be_refused(
        self, place: Place, relay: Relay
    ) -> None:
        """A compare-and-set that took effect must never be answered "refused", or the client would repeat it.
        It may stay unanswered."""
        watcher, member, lost = place.member(), place.member(relay.endpoint), 0
        before = None
        for attempt in range(16):
            head = following(before, attempt)
            relay.mute(attempt % 4)  # a client may need several answers for one request
            call = member.send(cas(before, head))
            seconds = min(AGAIN_S * (1 + attempt // 4), self.patience_s)
            member.wait(seconds, partial(operator.contains, watcher.changes, s.HeadChanged(head)))
            relay.renew()
            stands, answers = member.read().head, member.answers.get(call, [])
            hold(stands in (before, head), f"{describe.head(head)}, or the one before", describe.head(stands))
            hold(
                answers in ([], [s.CasDone(stands == head, stands)]),
                "no answer, or the true one",
                f"{' and '.join(map(describe.line, answers))} where {describe.head(stands)} stands",
            )
            lost += stands == head and not answers
            before = stands
            if lost and attempt >= 3:
                return
        pytest.skip(f"{NOT_RUN}no swap was carried out while its answer was held back{RUN_AGAIN}")

    @pytest.mark.randomised
    def test_g3_whatever_is_asked_it_does_what_the_register_does(self, place: Place) -> None:
        hold_against_register(place.members(2), self.examples, self.seed)

    def test_g3_processes_that_swap_at_once_take_each_version_once(
        self, place: Place, other_processes: Pool
    ) -> None:
        """When processes race to compare-and-set the head, exactly one must win each version. The store must
        also keep the last record that each process wrote."""
        first = heads(1)[0]
        with other_processes.some(2, [__name__]) as processes:
            # Pickled while the store is empty: an in-memory store would be copied with its content.
            works = [self._packed(swap, place, me) for me in range(2)]
            member = place.member()
            equal(member.ask(cas(None, first)), s.CasDone(True, first))
            counts = results(processes, works, self.patience_s)
        if all(count.begun == 0 for count in counts):
            self._is_alone()
        adds_up(counts, first.version, member.read())

    # -- records and lives -----------------------------------------------------------------------

    def test_g3_a_record_is_overwritten_in_place(self, place: Place) -> None:
        member = place.member()
        for round in range(3):
            equal(member.ask(s.Put(record(1, 1, round))), s.PutDone(False))
        equal(member.read().records, (record(1, 1, 2),))

    def test_g9_a_write_of_an_earlier_life_is_refused(self, place: Place) -> None:
        member, other = place.members(2)
        equal(member.ask(s.Put(record(0, 2))), s.PutDone(False))
        equal(other.ask(s.Put(record(0, 1))), s.PutDone(True))
        equal(other.ask(s.Renew(MemberId(0, 1), TTL)), s.Renewed(True))
        equal(member.read().records, (record(0, 2),))

    def test_g9_who_is_succeeded_in_the_head_writes_nothing_and_has_no_lease(self, place: Place) -> None:
        old, new = place.members(2)
        first, second = heads(2)
        third = register(CONFIG, second, 0, "another", 1)[0]
        for before, head in ((None, first), (first, second)):
            equal(new.ask(cas(before, head)), s.CasDone(True, head))
        equal(old.ask(s.Renew(MemberId(0, 1), TTL)), s.Renewed(False))
        equal(new.ask(cas(second, third)), s.CasDone(True, third))
        old.heard([s.LeaseChanged(MemberId(0, 1), False)])
        equal(old.ask(s.Put(record(0, 1))), s.PutDone(True))
        equal(old.ask(s.Renew(MemberId(0, 1), TTL)), s.Renewed(True))
        equal(new.read(), s.View(third, (), ()))

    def test_g9_life_0_may_speak_and_fences_nobody(self, place: Place) -> None:
        member = place.member()
        equal(member.ask(s.Put(record(0, 2))), s.PutDone(False))
        equal(member.ask(s.Put(record(0, 0))), s.PutDone(False))
        equal(member.read().records, (record(0, 0), record(0, 2)))
        equal(member.ask(s.Put(record(0, 2, 1))), s.PutDone(False))
        equal(member.read().records, (record(0, 2, 1),))

    # -- leases ----------------------------------------------------------------------------------

    def test_g8_a_lease_ends_when_its_time_is_over_or_its_launcher_says_so(self, place: Place) -> None:
        member, watcher = place.members(2)
        member.ask(s.Renew(MemberId(0, 1), 0.3))
        member.ask(s.Renew(MemberId(1, 1), TTL))
        watcher.heard([s.LeaseChanged(MemberId(0, 1), True), s.LeaseChanged(MemberId(1, 1), True)])
        watcher.heard([s.LeaseChanged(MemberId(0, 1), False)])
        equal(member.read().leased, (MemberId(1, 1),))
        equal(watcher.ask(s.Expire(MemberId(1, 1))), s.Expired())
        watcher.heard([s.LeaseChanged(MemberId(1, 1), False)])
        equal(member.read().leased, ())

    def test_g8_a_lease_that_is_renewed_does_not_end(self, place: Place) -> None:
        member, watcher = place.members(2)
        for life in range(1, 10):
            longest = _renewed(member, watcher, MemberId(0, life))
            if longest < 1.0:
                break
        else:  # a lease that was renewed too late may rightly expire
            pytest.skip(f"{NOT_RUN}this machine is too busy to renew a lease of 2 s each second{RUN_AGAIN}")
        ended = s.LeaseChanged(MemberId(0, life), False) in watcher.changes
        hold(not ended, "a lease of 2 s that is renewed each second does not end", "it has ended")

    # -- the watch -------------------------------------------------------------------------------

    def test_g1_all_that_watch_hear_every_change_in_the_stores_order(self, place: Place) -> None:
        member, *watchers = place.members(4)
        line, before = heads(6), None
        expected: list[s.Change] = []
        for round, head in enumerate(line):
            member.ask(cas(before, head))
            member.ask(s.Put(record(2, 1, round)))
            expected += [s.HeadChanged(head), s.RecordChanged(record(2, 1, round))]
            before = head
        for watcher in watchers:
            watcher.heard(expected, later=expected[-1])
            equal(watcher.changes, expected)

    def test_g1_nothing_is_missing_though_hundreds_of_changes_wait(self, place: Place) -> None:
        member, *watchers = place.members(3)
        changes, later = _burst(member)
        for watcher in watchers:
            watcher.heard(changes, later)

    def test_g1_a_process_that_was_paused_misses_no_change(self, place: Place, other_processes: Pool) -> None:
        """Suspend a watcher's whole process during a burst of writes. A client that polls on a thread builds
        up a long backlog only when that thread is suspended too."""
        work, member = self._packed(begin_watch, place), place.member()
        member.ask(s.Put(record(0, 1, 1)))
        with other_processes.some(1, [__name__]) as (watcher,):
            if not results([watcher], [work], self.patience_s)[0].records:
                self._is_alone()
            resume = threading.Timer(PAUSE_S, watcher.send_signal, [signal.SIGCONT])
            watcher.send_signal(signal.SIGSTOP)
            resume.start()
            try:
                changes, later = _burst(member)
            finally:
                resume.cancel()
                watcher.send_signal(signal.SIGCONT)
            watcher.call(self.patience_s, end_watch, changes, later)

    def test_g1_callbacks_run_on_the_thread_of_the_loop(self, place: Place) -> None:
        """Callbacks must run on the event loop's thread, because the protocol has no locks."""
        member = place.member()
        member.ask(s.Put(record(0, 1)))
        member.heard([s.RecordChanged(record(0, 1))])
        others = sorted(thread.name for thread in member.threads - {threading.current_thread()})
        hold(not others, "callbacks are passed to loop.call", f"they were called on {', '.join(others)}")

    def test_g8_a_client_that_does_not_watch_is_served(self, place: Place) -> None:
        """A client without a watch must be served: launchers use one to report a death before they exit."""
        member, launcher, lease = place.member(), place.member(watches=False), MemberId(0, 1)
        member.ask(s.Renew(lease, TTL))
        member.heard([s.LeaseChanged(lease, True)])
        equal(launcher.read().leased, (lease,))
        launcher.client.publish(Report("launcher", 0, 1, time.time(), "running"))
        launcher.send(s.Expire(lease))
        launcher.client.drain(self.patience_s)
        member.heard([s.LeaseChanged(lease, False)])

    def test_g7_who_begins_to_watch_is_told_what_stands(self, place: Place) -> None:
        member, (head, *_) = place.member(), heads(1)
        member.ask(cas(None, head))
        member.ask(s.Put(record(0, 1)))
        member.ask(s.Renew(MemberId(0, 1), TTL))
        late = place.member()
        late.heard([s.HeadChanged(head), s.RecordChanged(record(0, 1)), s.LeaseChanged(MemberId(0, 1), True)])

    @needs("relayed")
    def test_g7_who_was_cut_off_hears_of_the_rest(self, place: Place, relay: Relay) -> None:
        member, watcher = place.member(), place.member(relay.endpoint)
        line, lease = heads(5), MemberId(0, 1)
        member.ask(cas(None, line[0]))
        member.ask(s.Renew(lease, TTL))
        watcher.heard([s.HeadChanged(line[0]), s.LeaseChanged(lease, True)])
        for before, head in itertools.pairwise(line):
            relay.cut()
            equal(member.ask(cas(before, head)), s.CasDone(True, head))
        member.ask(s.Expire(lease))
        watcher.heard([s.HeadChanged(line[-1]), s.LeaseChanged(lease, False)])
        _forward(watcher)

    # -- many members, and leaks -----------------------------------------------------------------

    def test_g8_many_members_are_served(self, place: Place) -> None:
        members = place.members(self.crowd)
        leases = [MemberId(replica, 1) for replica in range(len(members))]
        for member, lease in zip(members, leases, strict=True):
            member.send(s.Renew(lease, TTL))
            member.send(s.Put(record(lease.replica, 1)))
        for member in members:
            member.heard(s.LeaseChanged(lease, True) for lease in leases)
            member.heard(s.RecordChanged(record(lease.replica, 1)) for lease in leases)

    def test_g12_members_that_come_and_go_leave_nothing_behind(self, place: Place) -> None:
        stays = place.member()
        stays.read()  # triggers the library's one-time allocations
        before = _held()
        for _ in range(5):
            member = place.member()
            member.read()
            member.client.close()
        stays.until(lambda: _held() < before + 5, "an end of what five members had open")

    # -- deaths ----------------------------------------------------------------------------------

    @needs("durable")
    def test_g11_what_was_answered_survives_the_store(self, place: Place, other_processes: Pool) -> None:
        """Acknowledged writes must survive an immediate kill of the server or, without one, of the writer."""
        if place.served.restart is not no_server:
            promised = written(place)
            self._restart(place)
            equal(place.member().read(), promised)
            return
        if "relayed" in self.capabilities:
            raise Misuse("durable is declared, and Served has no restart that kills and starts the store")
        with other_processes.some(2, [__name__]) as (writer, reader):
            (promised,) = results([writer], [self._packed(write, place)], self.patience_s)
            writer.kill()
            (came,) = results([reader], [self._packed(look, place)], self.patience_s)
        equal(came, promised)

    @needs("durable")
    def test_g7_who_watched_through_a_restart_misses_nothing(self, place: Place) -> None:
        member, watcher = place.members(2)
        first, second = heads(2)
        member.ask(cas(None, first))
        member.ask(s.Renew(MemberId(0, 1), TTL))
        watcher.heard([s.HeadChanged(first), s.LeaseChanged(MemberId(0, 1), True)])
        place.restart()
        fresh = place.member()
        equal(fresh.ask(cas(first, second)), s.CasDone(True, second))
        fresh.ask(s.Expire(MemberId(0, 1)))
        watcher.heard([s.HeadChanged(second), s.LeaseChanged(MemberId(0, 1), False)])
        _forward(watcher)

    @needs("durable")
    def test_g7_a_member_comes_back_to_a_store_that_was_killed(self, place: Place) -> None:
        member, (first, second) = place.member(), heads(2)
        equal(member.ask(cas(None, first)), s.CasDone(True, first))
        place.restart()
        member.until(lambda: member.client.up, "a new connection")
        equal(member.insist(cas(first, second)).head, second)

    # -- where ranks listen ----------------------------------------------------------------------

    @needs("seats")
    def test_g9_a_later_life_of_a_rank_takes_its_seat(self, place: Place) -> None:
        old, new, other = place.members(3)
        late, early = (
            RankEndpoint(0, 1, 1, Endpoint("::1", 5)),
            RankEndpoint(0, 1, 0, Endpoint("127.0.0.1", 4)),
        )
        new.client.announce(late)
        other.until(lambda: late in other.seats, "the seat")
        old.client.announce(early)
        more = RankEndpoint(1, 1, 0, Endpoint("127.0.0.1", 6))
        old.client.announce(more)
        other.until(lambda: more in other.seats, "the seat")
        newcomer = place.member()
        newcomer.until(lambda: {late, more} <= set(newcomer.seats), "all seats")
        announced = early in other.seats + newcomer.seats
        hold(
            not announced,
            f"the seat of life {late.life} of a rank stays",
            f"that of life {early.life} was announced",
        )


def equal(came: Any, promised: Any) -> None:
    """Raise Broken if the store's result differs from the expected one."""
    if found := difference(came, promised):
        raise Broken(*describe.contrast(promised, came, found))


def _burst(member: Member) -> tuple[list[s.Change], s.Change]:
    """Write ``PENDING`` records at once, then one more. Return (the burst's changes, the last change)."""
    records = [record(replica, 1) for replica in range(PENDING)]
    for call in [member.send(s.Put(one)) for one in records]:
        member.answer(call)
    member.ask(s.Put(record(PENDING, 1)))
    return [s.RecordChanged(one) for one in records], s.RecordChanged(record(PENDING, 1))


def _forward(watcher: Member) -> None:
    """Check that ``watcher`` received the heads in the order of their versions."""
    versions = [change.head.version for change in watcher.changes if isinstance(change, s.HeadChanged)]
    hold(versions == sorted(versions), "heads arrive in their order", f"versions {cut(versions)}")


def _renewed(member: Member, watcher: Member, lease: MemberId) -> float:
    """Keep renewing a lease of 2 s for 3 s, and return the longest gap between renewals in seconds."""
    times = []
    for _ in range(10):
        times.append(time.monotonic())
        member.ask(s.Renew(lease, 2.0))
        watcher.wait(0.3)
    return max(after - before for before, after in itertools.pairwise([*times, time.monotonic()]))


def _held() -> int:
    """Count the threads and open file descriptors of this process."""
    return threading.active_count() + len(os.listdir("/dev/fd"))
