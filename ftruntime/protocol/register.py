"""The logic of every store: it holds the head, the records and the leases, with no faults, timers or network.

The head is replaced whole by compare-and-set; records and leases are keyed by member. A member's writes are
refused once a later incarnation has registered in the head or has written (design 3.2). Incarnation 0 is a
process that has not registered yet: it may write a record, which fences no other.
"""

from collections import deque
from typing import NamedTuple

from ftruntime.protocol import store
from ftruntime.protocol.head import Head, follows
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.record import Record

EMPTY = (0, 0)  # the (epoch, version) that a Cas expects of an empty register
BACKUPS = 64  # earlier heads, with their records, to which the store can revert


class Lease(NamedTuple):
    expires: float
    ttl: float


class Backup(NamedTuple):
    head: Head | None
    records: dict[MemberId, Record]


class Register:
    """Holds the store's head, records and leases. ``changes`` collects what a watch shows, in order."""

    def __init__(self) -> None:
        self.head: Head | None = None
        self.records: dict[MemberId, Record] = {}
        self.leases: dict[MemberId, Lease] = {}
        self.changes: list[store.Change] = []
        self.backups: deque[Backup] = deque(maxlen=BACKUPS)

    def execute(self, request: store.Request, now: float) -> store.Answer:
        """Carry ``request`` out at time ``now`` (seconds, which leases are counted in)."""
        match request:
            case store.Read():
                return self.view()
            case store.Cas():
                return self.cas(request)
            case store.Put():
                return self.put(request.record)
            case store.Renew():
                return self.renew(request, now)
            case store.Expire():
                return self.expire(request.member)
        raise TypeError(f"not a request to the store: {request!r}")

    def view(self) -> store.View:
        records = tuple(self.records[member] for member in sorted(self.records))
        return store.View(self.head, records, tuple(sorted(self.leases)))

    def leased_records(self) -> list[Record]:
        return [self.records[member] for member in sorted(self.leases) if member in self.records]

    def cas(self, request: store.Cas) -> store.CasDone:
        """Accept the new head if it follows the stored one. Members that it supersedes lose their leases."""
        expected = EMPTY if self.head is None else self.head.order
        if (request.epoch, request.version) != expected:
            return store.CasDone(False, self.head)
        if self.head is not None and not follows(request.head, self.head):
            return store.CasDone(False, self.head)
        assert request.head.order > expected, "every compare-and-set increments the version"
        self.backups.append(Backup(self.head, dict(self.records)))
        self.head = request.head
        self.changes.append(store.HeadChanged(request.head))
        for member in [m for m in self.leases if self.succeeded(m)]:
            self._end_lease(member)
        return store.CasDone(True, request.head)

    def put(self, record: Record) -> store.PutDone:
        """Overwrite a record and delete those of earlier incarnations, which bounds the storage."""
        member = record.member
        if member.incarnation > 0 and self.succeeded(member):
            return store.PutDone(True)
        if member.incarnation > 0:
            for old in [m for m in self.records if m.replica == member.replica and m < member]:
                del self.records[old]
        self.records[member] = record
        self.changes.append(store.RecordChanged(record))
        return store.PutDone(False)

    def renew(self, request: store.Renew, now: float) -> store.Renewed:
        """Take or prolong a lease."""
        member = request.member
        if self.succeeded(member):
            return store.Renewed(True)
        fresh = member not in self.leases
        self.leases[member] = Lease(now + request.ttl, request.ttl)
        if fresh:
            self.changes.append(store.LeaseChanged(member, True))
        return store.Renewed(False)

    def expire(self, member: MemberId) -> store.Expired:
        if member in self.leases:
            self._end_lease(member)
        return store.Expired()

    def expire_due(self, now: float) -> None:
        for member in sorted(m for m, lease in self.leases.items() if lease.expires <= now):
            self._end_lease(member)

    def _end_lease(self, member: MemberId) -> None:
        del self.leases[member]
        self.changes.append(store.LeaseChanged(member, False))

    def succeeded(self, member: MemberId) -> bool:
        """Whether a later incarnation of the member's replica is known."""
        latest = 0 if self.head is None else self.head.latest(member.replica)
        lives = [m.incarnation for m in (*self.records, *self.leases) if m.replica == member.replica]
        return member.incarnation < max(latest, *lives, 0)

    # -- after a restart --------------------------------------------------------------------------

    def prolong(self, now: float) -> None:
        """Give every lease its full time again, since renewals were missed while the store was down."""
        for member, lease in self.leases.items():
            self.leases[member] = Lease(now + lease.ttl, lease.ttl)

    def wipe(self) -> None:
        """Delete everything, including the leases and the changes that a watch has not shown yet."""
        self.head = None
        for lost in (self.records, self.leases, self.changes):
            lost.clear()

    def go_back(self, changes: int) -> None:
        """Revert the store by ``changes`` versions of the head, as if it were restored from a backup.

        Raises ValueError when there are not so many backups.
        """
        if not 1 <= changes <= len(self.backups):
            raise ValueError(f"the store can go back 1 to {len(self.backups)} heads, not {changes}")
        backup = self.backups[-changes]
        self.wipe()
        self.head, self.records = backup.head, dict(backup.records)
        for _ in range(changes):
            self.backups.pop()
