"""Executes write requests as etcd transactions, by the rules of ``ftruntime.protocol.register.Register``.

A member's write succeeds only if no key of a later incarnation exists, which fences replaced members. A
compare-and-set must first know the old head, for its etcd revision and to find the incarnations being added.
"""

import math
from typing import Any, Final, NamedTuple

from aetcd import rpc
from msgspec.structs import astuple

from ftruntime.protocol import store as s
from ftruntime.protocol.head import Head, follows
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.register import EMPTY
from ftruntime.stores.messages import RankEndpoint

from .book import Book
from .line import Line

AT_ONCE: Final = 40  # incarnations fenced in one transaction: etcd allows 128 operations


class Known(NamedTuple):
    """The newest head that this client has seen, and the revision at which it was written; 0: none."""

    revision: int = 0
    head: Head | None = None

    @property
    def order(self) -> tuple[int, int]:
        return EMPTY if self.head is None else self.head.order


class Lease(NamedTuple):
    number: int
    seconds: int


class Writer:
    """Writes heads, records, leases and endpoints to etcd, one request at a time. Raises StoreUnavailable."""

    def __init__(self, line: Line, book: Book) -> None:
        self._line, self._book, self._keys = line, book, book.keys
        self.known = Known()
        self._leases: dict[MemberId, Lease] = {}

    # -- the head ------------------------------------------------------------------------------

    def cas(self, request: s.Cas) -> s.CasDone:
        """Compare and set the head. This takes one transaction if the expected head is cached already."""
        key = self._keys.head.encode()
        if not self._fits(request):
            self.known = self._learn(self._line.range(key))
        while self._fits(request):
            lives = self._new_lives(request.head)
            then = [self._book.put_head(request.head), *self._fence(lives[:AT_ONCE])]
            unchanged = rpc.Compare(key=key, target=rpc.Compare.MOD, mod_revision=self.known.revision)
            done = self._line.transact([unchanged], then, [_range((key, b""))])
            if done.succeeded:
                self.known = Known(done.header.revision, request.head)
                for i in range(AT_ONCE, len(lives), AT_ONCE):  # after a large job has rebuilt its head
                    self._line.transact([], self._fence(lives[i : i + AT_ONCE]))
                return s.CasDone(True, request.head)
            self.known = self._learn(done.responses[0].response_range)
        return s.CasDone(False, self.known.head)

    def _fits(self, request: s.Cas) -> bool:
        """Whether the compare-and-set ``request`` would succeed against the head that this client saw
        last."""
        known = self.known.head
        expected = (request.epoch, request.version) == self.known.order
        return expected and (known is None or follows(request.head, known))

    def _learn(self, found: Any) -> Known:
        if not found.kvs:
            return Known()
        return Known(found.kvs[0].mod_revision, self._book.written(found.kvs[0]).head)

    def _new_lives(self, head: Head) -> list[MemberId]:
        before = {} if self.known.head is None else dict(enumerate(self.known.head.incarnations))
        return [
            MemberId(replica, life[0])
            for replica, life in enumerate(head.incarnations)
            if life[0] > before.get(replica, (0,))[0]
        ]

    def _fence(self, lives: list[MemberId]) -> list[Any]:
        """Return the operations that end the leases of earlier incarnations and block their writes."""
        out = []
        for life in lives:
            out.append(self._book.put(self._keys.key("register", "life", *astuple(life))))
            out += [
                _delete(self._keys.before("register", kind, *astuple(life))) for kind in ("life", "lease")
            ]
        return out

    # -- records and leases --------------------------------------------------------------------

    def put(self, request: s.Put) -> s.PutDone:
        """Write a member's record, and delete the records of its earlier incarnations. An unregistered
        process (incarnation 0) deletes nothing and is never refused."""
        member = request.record.member
        write = self._book.put(self._keys.key("register", "record", *astuple(member)), request.record)
        if member.incarnation == 0:
            self._line.transact([], [write])
            return s.PutDone(False)
        older = _delete(self._keys.before("register", "record", *astuple(member)))
        return s.PutDone(not self._as_latest(member, [write, older]).succeeded)

    def renew(self, request: s.Renew) -> s.Renewed:
        """Keep alive the etcd lease that holds the member's key, or take a new one if the key is gone."""
        member, seconds = request.member, math.ceil(request.ttl)
        key = self._keys.key("register", "lease", *astuple(member))
        asked = self._as_latest(member, [_range((key.encode(), b""), keys_only=True)])
        if not asked.succeeded:
            return s.Renewed(True)
        lease = self._leases.get(member)
        there = asked.responses[0].response_range.kvs
        if there and lease is not None and lease.seconds == seconds and self._line.keep(lease.number):
            return s.Renewed(False)
        lease = self._leases[member] = Lease(self._line.grant(seconds), seconds)
        taken = self._as_latest(member, [self._book.put(key, lease=lease.number)])
        return s.Renewed(not taken.succeeded)

    def expire(self, request: s.Expire) -> s.Expired:
        """End a member's lease by deleting its key. The etcd lease that held the key expires by itself."""
        self._leases.pop(request.member, None)
        key = self._keys.key("register", "lease", *astuple(request.member))
        self._line.transact([], [_delete((key.encode(), b""))])
        return s.Expired()

    def sit(self, seat: RankEndpoint) -> None:
        """Store a rank's endpoint, unless a later life has one."""
        place = (seat.replica, seat.position, seat.life)
        write = self._book.put(self._keys.key("seat", *place), seat)
        self._unless([self._keys.after("seat", *place)], [write, _delete(self._keys.before("seat", *place))])

    def _as_latest(self, member: MemberId, then: list[Any]) -> Any:
        """Run the operations ``then``, unless a later life has registered or has a record or a lease."""
        kinds = ("life", "record", "lease")
        return self._unless([self._keys.after("register", kind, *astuple(member)) for kind in kinds], then)

    def _unless(self, later: list[tuple[bytes, bytes]], then: list[Any]) -> Any:
        """Run the operations ``then`` in a transaction, unless the key ranges ``later`` contain a key.

        A key there normally belongs to a later incarnation, which has replaced the writer. If the key was
        written without the job's token, it proves no such thing, and Unsealed is raised.
        """
        # A missing key has version 0.
        empty = [rpc.Compare(key=a, range_end=b, target=rpc.Compare.VERSION, version=0) for a, b in later]
        done = self._line.transact(empty, then, [_range(keys) for keys in later])
        for found in [] if done.succeeded else done.responses:
            for kv in found.response_range.kvs:
                self._book.opened(kv)
        return done


def _range(keys: tuple[bytes, bytes], **options: Any) -> Any:
    return rpc.RequestOp(request_range=rpc.RangeRequest(key=keys[0], range_end=keys[1], **options))


def _delete(keys: tuple[bytes, bytes]) -> Any:
    return rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=keys[0], range_end=keys[1]))
