"""Stores that are broken in one way each, and the tests that must notice. Run by test_broken.py."""

import contextlib
import os
import time

import pytest
from msgspec.msgpack import encode

from conformance.stores import ConsensusStoreConformance, Served
from examples.backends.acme.store import SqliteBackend
from ftruntime.protocol import store as s
from ftruntime.stores import CurrentState, StoreUnavailable, ThreadedClient
from ftruntime.stores.client import EmbeddedClient
from ftruntime.wire import PeerIdentity
from tests.ftruntime.stores.served import TOKEN, Embedded
from tests.tools.explore.copies import clone

from .folder_store import FolderBackend
from .memory_store import NOWHERE, MemoryStore

DURABLE = "test_g11_what_was_answered_survives_the_store"
ANY = "test_g3_whatever_is_asked_it_does_what_the_register_does"
BEGINS = "test_g7_who_begins_to_watch_during_writes_misses_nothing"
KILLED = "test_g11_a_writer_that_is_killed_leaves_the_store_whole"
STATUS = "test_g8_status_gets_what_stands_and_the_newest_reports"
OUTAGE = "test_g8_in_an_outage_a_client_says_so_and_neither_blocks_nor_raises"
SEATS = "test_g7_a_rank_that_does_not_watch_hears_each_new_seat"
RELAYED = frozenset({"durable", "relayed", "seats"})


class Base(ConsensusStoreConformance):
    capabilities = frozenset({"durable", "seats"})
    patience_s, examples = 3.0, 5
    store, backend, fails, exact = MemoryStore, None, frozenset(), False
    threaded = ThreadedClient
    client = None  # of the launcher's store

    @pytest.fixture
    def served(self, tmp_path, request):
        backend, threaded, client, path = self.backend, self.threaded, self.client, tmp_path / "db"
        if client is not None:
            server, who = Embedded(tmp_path), PeerIdentity("rank", "job")
            request.addfinalizer(server.kill)
            return server.served._replace(
                connect=lambda loop, at, callbacks: client(loop, at, TOKEN.encode(), who, callbacks)
            )
        if backend is None:
            return self.store().served
        return Served(NOWHERE, lambda loop, at, callbacks: threaded(loop, callbacks, backend(path, "job")))


class TestGood(Base):
    """Nothing is wrong with it."""


class TestGoodInAFolder(Base):
    backend, patience_s = FolderBackend, 60.0


class TestTakesEverySwap(Base):
    fails = frozenset(
        {
            "test_g3_of_two_that_swap_one_is_refused_and_sees_why",
            "test_g3_a_change_to_another_head_of_the_same_number_is_refused",
        }
    )

    class store(MemoryStore):
        def execute(self, request, now):
            if isinstance(request, s.Cas) and self.register.head is not None:
                self.register.head = None
                request = s.Cas(0, 0, request.head)
            return super().execute(request, now)


class TestListensToTheDead(Base):
    says = "guarantee 9 (fencing) does not hold: whatever is asked"
    examples = 40
    fails = frozenset(
        {
            "test_g9_a_write_of_an_earlier_life_is_refused",
            "test_g9_who_is_succeeded_in_the_head_writes_nothing_and_has_no_lease",
            ANY,
        }
    )

    class store(MemoryStore):
        def execute(self, request, now):
            if isinstance(request, s.Put) and self.register.succeeded(request.record.member):
                self.register.records[request.record.member] = request.record
                return s.PutDone(False)
            return super().execute(request, now)


class TestLeasesExpireOnlyWhenRead(Base):
    report = "redis/redis#7413"
    fails = frozenset({"test_g8_a_lease_ends_when_its_time_is_over_or_its_launcher_says_so"})

    class store(MemoryStore):
        def expire_due(self, now):
            """Not by the clock."""

        def execute(self, request, now):
            self.register.expire_due(now - 1)
            return super().execute(request, now)


class TestRenewalsAreForgotten(Base):
    fails = frozenset({"test_g8_a_lease_that_is_renewed_does_not_end"})

    class store(MemoryStore):
        def execute(self, request, now):
            known = isinstance(request, s.Renew) and self.register.leases.get(request.member)
            answer = super().execute(request, now)
            if known:
                self.register.leases[request.member] = known
            return answer


class TestTellsOfHeadsTooLate(Base):
    fails = frozenset({"test_g1_all_that_watch_hear_every_change_in_the_stores_order"})

    class store(MemoryStore):
        late = ()

        def spread(self):
            """A head is told of after the change that followed it."""
            changes = self.register.changes
            kept = changes if [type(change) for change in changes] == [s.HeadChanged] else []
            self.register.changes, self.late = [*([] if kept else changes), *self.late], kept
            super().spread()


class TestNewcomersHearNothing(Base):
    fails = frozenset(
        {
            "test_g7_who_begins_to_watch_is_told_what_stands",
            "test_g9_a_later_life_of_a_rank_takes_its_seat",
        }
    )

    class store(MemoryStore):
        def current_state(self):
            return type(super().current_state())(None, ())


class TestForgetsWhenItDies(Base):
    fails = frozenset(
        {
            "test_g11_what_was_answered_survives_the_store",
            "test_g7_who_watched_through_a_restart_misses_nothing",
            "test_g7_a_member_comes_back_to_a_store_that_was_killed",
        }
    )

    class store(MemoryStore):
        def restart(self):
            self.register.wipe()
            super().restart()


class TestSeatsTheDead(Base):
    fails = frozenset({"test_g9_a_later_life_of_a_rank_takes_its_seat"})

    class store(MemoryStore):
        def sit(self, seat):
            self.seats[seat.replica, seat.position] = seat
            return True


class TestKeepsWhatIsClosed(Base):
    fails = frozenset({"test_g12_members_that_come_and_go_leave_nothing_behind"})

    class store(MemoryStore):
        def left(self, client):
            super().left(client)
            self.kept = [*getattr(self, "kept", []), *(os.open(os.devnull, os.O_RDONLY) for _ in range(9))]


class TestOneRefusedSwapIn500IsCalledTaken(Base):
    fails = frozenset({"test_g3_many_that_swap_at_once_win_once_each"})

    class store(MemoryStore):
        refused = 0

        def execute(self, request, now):
            answer = super().execute(request, now)
            if isinstance(answer, s.CasDone) and not answer.taken:
                self.refused += 1
                return s.CasDone(self.refused % 500 == 0, answer.head)
            return answer


class TestDropsAChangeWhen256Wait(Base):
    fails = frozenset({"test_g1_nothing_is_missing_though_hundreds_of_changes_wait"})
    says = "came:     all but 1 change: record 25"

    class store(MemoryStore):
        def spread(self):
            if self.clients[-1].pending == 256:
                self.clients[-1].pending += 1
                self.register.changes.clear()
            super().spread()


class TestReadsLagOneWriteBehind(Base):
    fails = frozenset({ANY})

    class store(MemoryStore):
        stale = None

        def execute(self, request, now):
            stale, self.stale = self.stale, self.register.view()
            return stale if stale and isinstance(request, s.Read) else super().execute(request, now)


class TestAnEndedLeaseIsNotAnnounced(Base):
    fails = frozenset({"test_g8_a_client_that_does_not_watch_is_served"})
    report = "redis/redis#12211"

    class store(MemoryStore):
        def execute(self, request, now):
            if isinstance(request, s.Expire):
                self.register.leases.pop(request.member, None)
            return super().execute(request, now)


class TestOnlyTheFirstChangeOfATransactionIsAnnounced(Base):
    fails = frozenset({"test_g9_who_is_succeeded_in_the_head_writes_nothing_and_has_no_lease"})
    report = "kubernetes/kubernetes#110210"

    class store(MemoryStore):
        def spread(self):
            del self.register.changes[1:]
            super().spread()


class TestWatchesEndSilentlyAtARestart(Base):
    fails, report = frozenset({"test_g7_who_watched_through_a_restart_misses_nothing"}), "etcd-io/etcd#589"

    class store(MemoryStore):
        def restart(self):
            self.clients.clear()


class TestLosesTheLastAnsweredWrite(Base):
    fails = frozenset({DURABLE})

    class store(MemoryStore):
        def execute(self, request, now):
            self.synced = clone(self.register)
            return super().execute(request, now)

        def restart(self):
            self.register = self.synced
            super().restart()


class TestDurableInNameOnly(Base):
    fails = frozenset({DURABLE})

    @pytest.fixture
    def served(self):
        return Served(NOWHERE, MemoryStore().connect)


class TestNoLockBetweenProcesses(Base):
    fails, patience_s = frozenset({"test_g3_processes_that_swap_at_once_take_each_version_once"}), 60.0

    class backend(SqliteBackend):
        def update(self, change):
            with self.transaction() as db:
                revision, content = self.load(db)
            answer = change(content)
            if content.modified:
                with self.transaction("immediate") as db:
                    db.execute("replace into content values (?, ?, ?)", (self.job, revision, bytes(content)))
            return answer


class TestAWatchSkipsWhatWasCompacted(Base):
    fails, patience_s = frozenset({"test_g1_a_process_that_was_paused_misses_no_change"}), 60.0
    report = "etcd-io/etcd#18089"

    class backend(SqliteBackend):
        def update(self, change):
            answer = super().update(change)
            with self.transaction("immediate") as db:
                old = "(select max(revision) from news) - 50"
                db.execute(f"update news set value = x'90' where revision = {old}")  # an empty list
            return answer


class TestReadsTheStateAndThenTheEndOfTheLog(Base):
    fails = frozenset({BEGINS})

    class backend(FolderBackend):
        def begin(self):
            state = super().begin()[0]
            time.sleep(0.002)  # a round trip
            return state, super().begin()[1]


class TestReadsTheSeatsBeforeItWatches(Base):
    fails, says = frozenset({BEGINS}), "news of each rank's seat"

    class backend(FolderBackend):
        def begin(self):
            seats = super().begin()[0].seats
            time.sleep(0.002)
            state, number = super().begin()
            return CurrentState(state.view, seats), number


class TestRepeatsOldNewsAfterTheState(Base):
    fails, says = frozenset({BEGINS}), "heads arrive in their order"

    class backend(FolderBackend):
        def begin(self):
            state, number = super().begin()
            return state, max(0, number - 12)


class TestMissesWhatChangesAsItReconnects(Base):
    capabilities, fails = RELAYED, frozenset({"test_g7_who_reconnects_during_writes_misses_nothing"})

    class client(EmbeddedClient):
        states = 0

        def _heard(self, message, payload):
            """The first news after a second state are lost."""
            if isinstance(message, CurrentState):
                self.states += 1
                self.skips = 4 * (self.states > 1)
            elif self.skips and not hasattr(message, "call"):
                self.skips -= 1
                return
            super()._heard(message, payload)


class TestOverwritesItsFileInPlace(Base):
    fails, says = frozenset({KILLED}), "another process was killed"

    class backend(FolderBackend):
        def save(self, file, data):
            file.write_bytes(data)


class TestKeepsTheLockOfAKilledWriter(Base):
    fails = frozenset({KILLED})

    class backend(FolderBackend):
        def update(self, change):
            while not self.closed.is_set():
                with contextlib.suppress(FileExistsError):
                    os.mkdir(self.folder / "writing")
                    answer = super().update(change)
                    os.rmdir(self.folder / "writing")
                    return answer
                time.sleep(0.01)
            raise StoreUnavailable("closed")


class TestWritesTheNewsInASecondTransaction(Base):
    fails, says, patience_s = frozenset({KILLED}), "a watcher knows what stands", 60.0

    class backend(SqliteBackend):
        def update(self, change):
            with self.transaction("immediate") as db:
                revision, content = self.load(db)
                answer = change(content)
                db.execute("replace into content values (?, ?, ?)", (self.job, revision, bytes(content)))
            if content.news:
                with self.transaction("immediate") as db:
                    db.execute("update content set revision = revision + 1")
                    db.execute(
                        "insert into news select job, revision, ? from content", (encode(content.news),)
                    )
            return answer


class TestAnswersABurstBeforeItIsOnDisk(Base):
    fails, says = frozenset({DURABLE}), "what was answered or heard is kept"

    class store(MemoryStore):
        def execute(self, request, now):
            """Only a write that comes alone is synced."""
            answer = super().execute(request, now)
            if self.clients[-1].pending < 5:
                self.synced = clone(self.register)
            return answer

        def restart(self):
            self.register = self.synced
            super().restart()


class TestLookRaises(Base):
    fails, says = frozenset({STATUS}), "KeyError"

    class backend(FolderBackend):
        def look(self):
            raise KeyError("reports")


class TestKeepsOneReportForEachReplica(Base):
    fails = frozenset({STATUS})

    class backend(FolderBackend):
        def name_of(self, report):
            return f"{report.replica}.report"


class TestKeepsTheFirstReport(Base):
    fails = frozenset({STATUS})

    class backend(FolderBackend):
        def publish(self, report):
            if not (self.folder / self.name_of(report)).exists():
                super().publish(report)


class TestDoesNotDrain(Base):
    fails, backend = frozenset({"test_g8_what_was_asked_before_a_drain_is_carried_out"}), SqliteBackend

    class threaded(ThreadedClient):
        def drain(self, seconds):
            pass


class TestNeverSaysThatTheStoreIsAway(Base):
    capabilities, fails, says = RELAYED, frozenset({OUTAGE}), "a reason in Client.reason"

    class client(EmbeddedClient):
        def _lost(self, reason):
            super()._lost(reason)
            self.up, self.reason = True, ""


class TestRaisesInAnOutage(Base):
    capabilities, fails, says = RELAYED, frozenset({OUTAGE}), "ConnectionError"

    class client(EmbeddedClient):
        def publish(self, report):
            if not self.up:
                raise ConnectionError(self.reason)


class TestDrainsBeyondItsLimit(Base):
    capabilities, fails, says = RELAYED, frozenset({OUTAGE}), "drain(0.1) does not wait"

    class client(EmbeddedClient):
        def drain(self, seconds):
            time.sleep(5.1)  # its library's timeout


class TestCallsBackAfterClose(Base):
    fails = frozenset({"test_g12_a_closed_client_hears_nothing_more"})

    class store(MemoryStore):
        def left(self, client):
            pass


class TestOnlyItsHolderEndsALease(Base):
    fails = frozenset({"test_g8_the_lease_of_a_member_that_is_gone_ends_and_can_begin_again"})

    class store(MemoryStore):
        def new_client(self, loop, callbacks):
            client = super().new_client(loop, callbacks)
            look = client._look
            client._look = lambda: client in self.clients and look()
            return client


class TestLeasesLastForEverAfterARestart(Base):
    fails = frozenset({"test_g8_a_lease_still_ends_after_a_restart_of_the_store"})

    class store(MemoryStore):
        def restart(self):
            self.register.prolong(float("inf"))
            super().restart()


class TestTakesAnySwapWhileItIsEmpty(Base):
    fails = frozenset({"test_g3_a_store_that_lost_its_data_takes_only_a_rebuilt_head"})

    class store(MemoryStore):
        def execute(self, request, now):
            if isinstance(request, s.Cas) and self.register.head is None:
                request = s.Cas(0, 0, request.head)
            return super().execute(request, now)


class TestForgetsSeatsWhenItDies(Base):
    fails = frozenset({"test_g7_a_seat_is_known_after_a_restart_of_the_store"})

    class store(MemoryStore):
        def restart(self):
            self.seats.clear()
            super().restart()


class TestTellsOnlyWatchersOfSeats(Base):
    fails = frozenset({SEATS})

    class store(MemoryStore):
        def new_client(self, loop, callbacks):
            deaf = callbacks._replace(seats=lambda seats: None)
            return super().new_client(loop, callbacks if callbacks.change else deaf)


class TestKeepsTheFirstSeatOfALife(Base):
    fails = frozenset({SEATS})

    class store(MemoryStore):
        def sit(self, seat):
            known = self.seats.get((seat.replica, seat.position))
            return (known is None or known.life < seat.life) and super().sit(seat)
