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

import contextlib
import itertools
import operator
import os
import random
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
from conformance.processes import Pool, ProcessFailed, Unsendable, packed, results
from conformance.suite import NOT_RUN, RUN_AGAIN, Conformance, needs
from ftruntime.observe import Report
from ftruntime.protocol import store as s
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.head import Head, successor
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.registry import genesis, register
from ftruntime.stores import Client, RankEndpoint, ThreadedClient
from ftruntime.wire import Endpoint

from . import describe
from ._kills import SURVIVOR, Site, Traced, connect_victim, hold_whole, moment, write_turn
from ._reports import hold_looked, reports
from ._watching import BusyWriter
from .machine import hold_against_register
from .member import AGAIN_S, Member, Place, Served, no_server
from .relay import Relay
from .remote import adds_up, begin_watch, end_watch, look, swap, write, written
from .values import CONFIG, TTL, cas, following, heads, record

SWAPS: Final = 2000  # of members that swap at once, within ``SWAPS_S``
SWAPS_S: Final = 60.0  # only a very slow store is asked less often
PAUSE_S: Final = 5.0  # for which a process is stopped at most: it may hold a lock
PENDING: Final = 300  # changes in a burst that a watcher must receive
BEGINNINGS: Final = 15  # times that watches begin during writes, within ``TRIES_S``
KILLS: Final = 60  # of writers, at most, and within ``TRIES_S``
TIMED_KILLS: Final = 10  # of them, at random times
TRIES_S: Final = 30.0  # only a slow store is tried less often
BLOCKED_S: Final = 5.0  # a call that takes longer has waited for the store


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
        with contextlib.closing(Place(served, self.patience_s)) as place:
            yield place

    @pytest.fixture
    def relay(self, served: Served) -> Iterator[Relay]:
        with contextlib.closing(Relay(served.endpoint)) as relay:
            yield relay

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
            place.served.restart()
            return
        at = place.served.endpoint
        with socket.create_connection((at.host, at.port), 10.0) as before:
            place.served.restart()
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

    def test_g3_a_store_that_lost_its_data_takes_only_a_rebuilt_head(self, place: Place) -> None:
        """A swap from before the loss must be refused. The replicas then write their head in a new epoch."""
        member, (_, before, late) = place.member(), heads(3)
        equal(member.ask(cas(before, late)), s.CasDone(False, None))
        rebuilt = successor(before, epoch=before.epoch + 1)
        equal(member.ask(cas(None, rebuilt)), s.CasDone(True, rebuilt))
        equal(member.ask(cas(late, successor(late))), s.CasDone(False, rebuilt))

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

    def test_g8_the_lease_of_a_member_that_is_gone_ends_and_can_begin_again(self, place: Place) -> None:
        """Leases exist to show a death, so the store cannot leave it to their holders to end them."""
        holder, watcher, lease = place.member(), place.member(), MemberId(0, 1)
        holder.ask(s.Renew(lease, 0.5))
        holder.client.close()
        watcher.heard([s.LeaseChanged(lease, True), s.LeaseChanged(lease, False)])
        watcher.changes.clear()
        equal(watcher.ask(s.Renew(lease, TTL)), s.Renewed(False))
        watcher.heard([s.LeaseChanged(lease, True)])

    @needs("durable")
    def test_g8_a_lease_still_ends_after_a_restart_of_the_store(self, place: Place) -> None:
        member, lease = place.member(), MemberId(0, 1)
        member.ask(s.Renew(lease, 1.0))
        member.heard([s.LeaseChanged(lease, True)])
        place.served.restart()
        member.heard([s.LeaseChanged(lease, False)])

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
        _hold_on_loop(member)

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

    def test_g8_what_was_asked_before_a_drain_is_carried_out(self, place: Place) -> None:
        """A launcher reports the deaths of its replicas, drains its client, and exits."""
        member, leases = place.member(), [MemberId(replica, 1) for replica in range(20)]
        for lease in leases:
            member.ask(s.Renew(lease, TTL))
        launcher = place.member(watches=False)
        launcher.read()
        for lease in leases:
            launcher.send(s.Expire(lease))
        launcher.client.drain(self.patience_s)
        launcher.client.close()
        member.heard(s.LeaseChanged(lease, False) for lease in leases)

    def test_g8_status_gets_what_stands_and_the_newest_reports(self, place: Place) -> None:
        """``fthsdp status`` calls ``look()`` of a ``ThreadedClient``. Of other clients it only reads."""
        member, observer, head = place.member(), place.member(watches=False), heads(1)[0]
        looks = observer.client if isinstance(observer.client, ThreadedClient) else None
        if looks:
            hold_looked(looks, member, s.View(None, (), ()), [], self.patience_s)
        for request in (cas(None, head), s.Put(record(0, 1)), s.Renew(MemberId(0, 1), TTL)):
            member.ask(request)
        view = s.View(head, (record(0, 1),), (MemberId(0, 1),))
        for step in (1, 2):
            if looks:
                hold_looked(looks, member, view, reports(step), self.patience_s)
            for report in reports(step):
                member.client.publish(report)
            member.read()
            equal(observer.read(), view)

    def test_g7_who_begins_to_watch_during_writes_misses_nothing(self, place: Place) -> None:
        """No change may fall between the state that a watch begins with and its first news. All ranks of a
        job begin to watch while the others announce themselves."""
        writer = BusyWriter(place.member(), "seats" in self.capabilities)
        for _ in _tries(BEGINNINGS):
            watchers = [place.member(waits=False) for _ in range(3)]
            writer.write_until_heard(watchers)
            for watcher in watchers:
                _forward(watcher)
                watcher.client.close()

    @needs("relayed")
    def test_g7_who_reconnects_during_writes_misses_nothing(self, place: Place, relay: Relay) -> None:
        writer = BusyWriter(place.member(), "seats" in self.capabilities)
        watcher = place.member(relay.endpoint)
        for _ in _tries(BEGINNINGS // 3):
            relay.cut()
            writer.write_until_heard([watcher])
        _forward(watcher)

    @needs("relayed")
    def test_g8_in_an_outage_a_client_says_so_and_neither_blocks_nor_raises(
        self, place: Place, relay: Relay
    ) -> None:
        """A rank's heartbeats come from the client's loop, and a launcher excuses a stall in an outage."""
        member = place.member(relay.endpoint)
        client = member.client
        member.read()
        calls: dict[str, Callable[[], object]] = {
            "ask": partial(member.send, s.Put(record(0, 1))),
            "announce": partial(client.announce, RankEndpoint(0, 0, 1, Endpoint("127.0.0.1", 1))),
            "publish": partial(client.publish, reports(0)[0]),
            "drain(0.1)": partial(client.drain, 0.1),
        }
        with _never_raises():
            for outage in (relay.mute, relay.close):
                outage()
                for name, call in calls.items():
                    begin = time.monotonic()
                    call()
                    took_s = time.monotonic() - begin
                    hold(took_s < BLOCKED_S, f"{name} does not wait for the store", f"it took {took_s:.0f} s")
            member.until(lambda: client.reason, "a reason in Client.reason, as the store is unreachable")
            for call in calls.values():
                call()
            member.wait(0.1)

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

    def test_g12_a_closed_client_hears_nothing_more(self, place: Place) -> None:
        member, closed = place.members(2)
        closed.read()
        closed.client.close()
        member.wait(0.1)
        heard = len(closed.changes)
        member.ask(s.Put(record(0, 1)))
        member.heard([s.RecordChanged(record(0, 1))])
        member.wait(0.2)
        hold(len(closed.changes) == heard, "no callback after close()", describe.line(closed.changes[heard:]))

    # -- deaths ----------------------------------------------------------------------------------

    @needs("durable")
    def test_g11_what_was_answered_survives_the_store(self, place: Place, other_processes: Pool) -> None:
        """Acknowledged writes must survive an immediate kill of the server or, without one, of the writer."""
        if place.served.restart is not no_server:
            promised = written(place)
            self._restart(place)
            equal(place.member().read(), promised)
            for round in range(1, 3):
                _killed_in_a_burst(place, round)
            return
        if "relayed" in self.capabilities:
            raise Misuse("durable is declared, and Served has no restart that kills and starts the store")
        with other_processes.some(2, [__name__]) as (writer, reader):
            (promised,) = results([writer], [self._packed(write, place)], self.patience_s)
            writer.kill()
            (came,) = results([reader], [self._packed(look, place)], self.patience_s)
        equal(came, promised)

    def test_g11_a_writer_that_is_killed_leaves_the_store_whole(
        self, place: Place, other_processes: Pool
    ) -> None:
        """A write whose process dies takes effect wholly, with its news, or not at all, and holds no lock."""
        work, member, head = self._packed(connect_victim, place), place.member(), heads(1)[0]
        member.ask(cas(None, head))
        member.ask(s.Put(record(SURVIVOR, 1)))
        traced = self._kill_writer(other_processes, work, [__name__], head, 1, None)
        assert traced is not None
        head = hold_whole(member, head, 1)
        chance = random.Random(self.seed)
        moments: list[Site | float] = [chance.uniform(1e-6, traced.seconds) for _ in range(TIMED_KILLS)]
        moments += chance.sample(traced.sites, min(len(traced.sites), KILLS - TIMED_KILLS))
        chance.shuffle(moments)
        preload = [__name__, *(["torch"] if traced.needs_torch else [])]
        for turn in _tries(len(moments)):
            self._kill_writer(other_processes, work, preload, head, turn + 2, moments[turn])
            try:
                with _never_raises():
                    head = hold_whole(member, head, turn + 2)
            except Broken as broken:
                history = [f"another process was killed {moment(moments[turn])}"]
                raise Broken(broken.promised, broken.came, history) from None

    def _kill_writer(
        self, pool: Pool, work: bytes, preload: list[str], head: Head, turn: int, kill_at: Site | float | None
    ) -> Traced | None:
        """Let another process write until it is killed. Return what it did, if it came to its end."""
        with pool.some(1, preload) as (writer,):
            if results([writer], [work], self.patience_s)[0].head is None:
                self._is_alone()
            try:
                traced: Traced = writer.call(self.patience_s, write_turn, head, turn, kill_at)
            except ProcessFailed:
                if writer.lives:  # it has raised an error
                    raise
                return None
            writer.kill()
            return traced

    @needs("durable")
    def test_g7_who_watched_through_a_restart_misses_nothing(self, place: Place) -> None:
        member, watcher = place.members(2)
        first, second = heads(2)
        member.ask(cas(None, first))
        member.ask(s.Renew(MemberId(0, 1), TTL))
        watcher.heard([s.HeadChanged(first), s.LeaseChanged(MemberId(0, 1), True)])
        place.served.restart()
        fresh = place.member()
        equal(fresh.ask(cas(first, second)), s.CasDone(True, second))
        fresh.ask(s.Expire(MemberId(0, 1)))
        watcher.heard([s.HeadChanged(second), s.LeaseChanged(MemberId(0, 1), False)])
        _forward(watcher)

    @needs("durable")
    def test_g7_a_member_comes_back_to_a_store_that_was_killed(self, place: Place) -> None:
        member, (first, second) = place.member(), heads(2)
        equal(member.ask(cas(None, first)), s.CasDone(True, first))
        place.served.restart()
        member.until(lambda: member.client.up, "a new connection")
        equal(member.insist(cas(first, second)).head, second)

    # -- where ranks listen ----------------------------------------------------------------------

    @needs("seats")
    def test_g9_a_later_life_of_a_rank_takes_its_seat(self, place: Place) -> None:
        old, new, other = place.members(3)
        late = RankEndpoint(0, 1, 1, Endpoint("::1", 5))
        early = RankEndpoint(0, 1, 0, Endpoint("127.0.0.1", 4))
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

    @needs("seats")
    def test_g7_a_rank_that_does_not_watch_hears_each_new_seat(self, place: Place) -> None:
        """Only leaders watch the head, and every rank needs seats. One life may announce a second address."""
        leader, rank = place.member(), place.member(watches=False)
        for position, life, port in ((0, 1, 1), (1, 1, 2), (0, 2, 3), (0, 2, 4)):
            leader.client.announce(seat := RankEndpoint(0, position, life, Endpoint("127.0.0.1", port)))
            rank.until(lambda: seat in rank.seats, f"the seat {seat}")
        _hold_on_loop(rank)
        newcomer = place.member(watches=False)
        ports = {2, 4}
        newcomer.until(
            lambda: ports <= {one.endpoint.port for one in newcomer.seats}, "the seats of both ranks"
        )

    @needs("durable", "seats")
    def test_g7_a_seat_is_known_after_a_restart_of_the_store(self, place: Place) -> None:
        """Either the store keeps it, or the client announces it again."""
        member, seat = place.member(), RankEndpoint(0, 0, 1, Endpoint("127.0.0.1", 1))
        member.client.announce(seat)
        member.until(lambda: seat in member.seats, "the seat")
        place.served.restart()
        newcomer = place.member()
        newcomer.until(lambda: seat in newcomer.seats, "the seat from before the restart")


def equal(came: Any, promised: Any) -> None:
    """Raise Broken if the store's result differs from the expected one."""
    if found := difference(came, promised):
        raise Broken(*describe.contrast(promised, came, found))


def _tries(most: int) -> Iterator[int]:
    """Count up to ``most``, but no longer than ``TRIES_S``."""
    end = time.monotonic() + TRIES_S
    return itertools.takewhile(lambda _: time.monotonic() < end, range(most))


@contextlib.contextmanager
def _never_raises() -> Iterator[None]:
    try:
        yield
    except Broken, Misuse:
        raise
    except Exception as error:
        came = f"{type(error).__name__}: {cut(str(error))}"
        raise Broken("a client raises nothing, and its back end only StoreUnavailable", came) from error


def _hold_on_loop(member: Member) -> None:
    others = sorted(thread.name for thread in member.threads - {threading.current_thread()})
    hold(not others, "callbacks are passed to loop.call", f"they were called on {', '.join(others)}")


def _killed_in_a_burst(place: Place, round: int) -> None:
    """Kill the store while writes wait, and check that it keeps each that it has answered or told of."""
    member = place.member()
    records = [record(replica, 50, round) for replica in range(1, PENDING // 3)]
    calls = [member.send(s.Put(one)) for one in records]
    member.answer(calls[10 * round])
    place.served.restart()
    member.wait(0.1)
    answered = (one for one, call in zip(records, calls, strict=True) if call in member.answers)
    confirmed = [*answered, *(one for one in records if s.RecordChanged(one) in member.changes)]
    kept = place.member().read().records
    lost = [one for one in dict.fromkeys(confirmed) if one not in kept]
    hold(not lost, "what was answered or heard is kept", f"it lacks {describe.line(lost)}")
    member.client.close()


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
