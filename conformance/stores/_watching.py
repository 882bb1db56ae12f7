"""Checks that a watcher ends up knowing what the store holds, whenever its watch began."""

import time
from collections.abc import Callable, Sequence
from typing import Final

from conformance.broken import Broken, difference, hold
from ftruntime.protocol import store as s
from ftruntime.protocol.head import Head, successor
from ftruntime.protocol.ids import MemberId
from ftruntime.stores import RankEndpoint
from ftruntime.wire import Endpoint

from . import describe
from .member import Member
from .values import CONFIG, TTL, cas, following, record

SLOTS: Final = 48  # replicas that write in turn; a replica's next write hides a lost one
FURTHER: Final = 8  # turns after the first news, since a watch may have its gap after these
WRITING_S: Final = 10.0  # at most, until a watcher hears anything
LATE_S: Final = 5.0  # that a watcher gets for earlier changes, once it has heard of a later one


def known(watcher: Member) -> s.View:
    """Return the head, records and leases that follow from what ``watcher`` has heard."""
    head, records, leases = None, {}, {}
    for change in watcher.changes:
        if isinstance(change, s.HeadChanged):
            head = change.head
        elif isinstance(change, s.RecordChanged):
            records[change.record.member] = change.record
        else:
            leases[change.member] = change.live
    leased = tuple(sorted(member for member, live in leases.items() if live))
    return s.View(head, tuple(records[member] for member in sorted(records)), leased)


def hold_known(watcher: Member, stands: Callable[[], s.View], later: s.Change) -> None:
    """Raise Broken unless ``watcher`` comes to know what ``stands()``. ``later`` is the newest change."""
    watcher.heard([later])
    end = time.monotonic() + LATE_S
    while found := difference(known(watcher), view := stands()):
        if time.monotonic() > end:
            promised, came = describe.contrast(view, known(watcher), found)
            raise Broken(f"a watcher knows what stands: {promised}", came)
        watcher.wait(0.1)


class BusyWriter:
    """Changes the head, records, leases and, with ``has_seats``, the ranks' endpoints without a pause."""

    def __init__(self, member: Member, has_seats: bool) -> None:
        self._member, self._has_seats = member, has_seats
        self._head: Head | None = None
        self._turn = 0
        self._seats: dict[int, RankEndpoint] = {}
        self._write()

    def _write(self) -> None:
        self._turn += 1
        lap, slot = divmod(self._turn, SLOTS)
        replica = CONFIG.replicas + slot
        head = following(None, 0) if self._head is None else successor(self._head)
        lease = s.Expire(MemberId(replica, 1)) if lap % 2 else s.Renew(MemberId(replica, 1), TTL)
        if self._has_seats:
            self._seats[replica] = RankEndpoint(replica, 0, self._turn, Endpoint("127.0.0.1", 1))
            self._member.client.announce(self._seats[replica])
        requests = s.Put(record(replica, 1, self._turn)), lease, cas(self._head, head)
        *_, swapped = [self._member.answer(call) for call in [self._member.send(one) for one in requests]]
        hold(swapped.taken, "a swap of the head that stands is taken", "it was refused")
        self._head = head

    def write_until_heard(self, watchers: Sequence[Member]) -> None:
        """Write until each of ``watchers`` has begun to hear, and check that none has missed a change."""
        heard, end = [(one, len(one.changes)) for one in watchers], time.monotonic() + WRITING_S
        while any(len(one.changes) == count for one, count in heard) and time.monotonic() < end:
            self._write()
        for _ in range(FURTHER):
            self._write()
        last = record(0, 1, self._turn)
        self._member.ask(s.Put(last))
        view = self._member.read()
        for watcher in watchers:
            hold_known(watcher, lambda: view, s.RecordChanged(last))
            self._hold_seats(watcher)

    def _hold_seats(self, watcher: Member) -> None:
        def lacking() -> set[RankEndpoint]:
            return set(self._seats.values()) - {*{seat.replica: seat for seat in watcher.seats}.values()}

        watcher.until(
            lambda: not lacking(), "news of each rank's seat", lambda: f"{len(lacking())} are missing"
        )
