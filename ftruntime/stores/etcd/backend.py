"""The etcd ``Backend`` for ``ftruntime.stores.threaded``: one channel for requests, one for the watch."""

import time
from collections.abc import Iterator, Sequence
from typing import Any

from msgspec.structs import replace

from ftruntime.observe import Report
from ftruntime.protocol import store as s
from ftruntime.protocol.ids import Address
from ftruntime.stores.messages import Changed, CurrentState, RankEndpoint, RankEndpoints
from ftruntime.stores.seal import Unsealed
from ftruntime.stores.seam import StoreUnavailable
from ftruntime.wire import Endpoint

from .book import Book
from .line import Line
from .writer import Writer


class EtcdBackend:
    """Reads, writes and watches the data of ``job`` in the etcd cluster at ``endpoints``.

    watches: whether to deliver changes of the head, records and leases, and not only ranks' endpoints
    first:   number of the endpoint to begin with, so that clients are spread over the servers
    of:      the only rank whose endpoint is delivered; None: all are
    """

    def __init__(
        self,
        endpoints: Sequence[Endpoint],
        token: bytes,
        job: str,
        watches: bool = True,
        first: int = 0,
        of: Address | None = None,
    ) -> None:
        self._asking, self._watching = Line(endpoints, first), Line(endpoints, first)
        self._book, self._watches = Book(job, token), watches
        self._writer = Writer(self._asking, self._book)
        self._revision = 0  # the last one delivered; 0: none
        self._head: tuple[int, bytes] | None = None  # revision and value of the last head delivered
        register, seats = self._book.keys.folder("register"), self._book.keys.folder("seat", *(of or ()))
        self._range = (register[0] if watches else seats[0], seats[1])  # the two ranges are adjacent

    # -- requests ------------------------------------------------------------------------------

    def execute(self, request: s.Request) -> s.Answer:
        """Execute ``request``. After StoreUnavailable its outcome is unknown."""
        match request:
            case s.Read():
                return self._view(not request.linearizable)
            case s.Cas():
                return self._writer.cas(request)
            case s.Put():
                return self._writer.put(request)
            case s.Renew():
                return self._writer.renew(request)
            case s.Expire():
                return self._writer.expire(request)
        raise TypeError(f"not a request to the store: {request!r}")

    def _view(self, serializable: bool = False) -> s.View:
        found = self._asking.range(*self._book.keys.folder("register"), serializable=serializable)
        view = self._book.stands(found.kvs).view
        assert view is not None
        return view

    def sit(self, seat: RankEndpoint) -> None:
        self._writer.sit(seat)

    def publish(self, report: Report) -> None:
        """Store a status report. If etcd finds it too large, omit its failure list and lost-time figures."""
        key = self._book.keys.key("look", *report.key)
        try:
            self._asking.transact([], [self._book.put(key, report)])
        except StoreUnavailable as refusal:
            if "request is too large" not in str(refusal):
                raise
            self._asking.transact([], [self._book.put(key, replace(report, failures=(), lost={}))])

    def look(self) -> tuple[s.View, tuple[Report, ...]]:
        found = self._asking.range(*self._book.keys.folder("look"))
        return self._view(), (*(self._book.report(kv) for kv in found.kvs), *self._write_refusal())

    def _write_refusal(self) -> tuple[Report, ...]:
        """Test whether etcd rejects writes and, if so, return a status report that says so, since leaders
        then cannot publish their own. The test changes nothing: its write is in a transaction branch that is
        never taken, for which etcd still checks quota and permissions."""
        try:
            self._asking.transact([], [], [self._book.put(self._book.keys.key("probe"))])
        except StoreUnavailable as refused:
            return (Report("store", -1, 0, time.time(), "", waiting=f"the store refuses writes: {refused}"),)
        return ()

    # -- watch ---------------------------------------------------------------------------------

    def watch(self) -> Iterator[Changed | RankEndpoints | CurrentState]:
        """Yield the job's changes after the last delivered revision. If the watch cannot resume there, yield
        a snapshot first, and then the changes after it."""
        if self._goes_on():
            yield RankEndpoints(())
        else:
            found = self._watching.range(*self._range)
            stands = self._book.stands(found.kvs, self._watches)
            self._delivered(found.header.revision, found.kvs)  # only after decoding has succeeded
            yield stands
        while True:
            yield from self._news()
            # Check that the server does not hang. A local read is enough.
            if self._watches:
                self._watching.range(self._book.keys.head.encode(), count_only=True, serializable=True)
            else:
                self._skip_unchanged()

    def _skip_unchanged(self) -> None:
        """Go on at the server's revision if no endpoint is new. They seldom change, and for a watch from an
        old revision etcd decodes all later ones, of all keys, under the lock that writes need.

        This misses deletions, which mean nothing for endpoints. A lease ends by one."""
        first = self._revision + 1
        found = self._watching.range(*self._range, min_mod_revision=first, keys_only=True, serializable=True)
        if not found.kvs:
            self._delivered(found.header.revision, ())

    def _news(self) -> Iterator[Changed | RankEndpoints]:
        """Yield the changes after the last delivered revision, until this watch stream ends."""
        for response in self._watching.watch(*self._range, self._revision + 1):
            if response.canceled:
                reason = response.cancel_reason or "the history was compacted"
                raise StoreUnavailable(f"etcd at {self._watching.at} ends the watch: {reason}")
            news = [self._read(event) for event in response.events]
            changed = [event.kv for event in response.events]
            self._delivered(max((kv.mod_revision for kv in changed), default=0), changed)
            yield from (message for message in news if message is not None)

    def _read(self, event: Any) -> Changed | RankEndpoints | None:
        """Decode a watch event. If it was not signed with the job's token, raise Unsealed and make the next
        watch start from a snapshot, because resuming would meet the same event again."""
        try:
            return self._book.news(event)
        except Unsealed:
            self._revision, self._head = 0, None
            raise

    def _delivered(self, revision: int, kvs: Sequence[Any]) -> None:
        self._revision = max(self._revision, revision)
        for kv in kvs:
            if kv.key == self._book.keys.head.encode():
                self._head = (kv.mod_revision, kv.value)

    def _goes_on(self) -> bool:
        """Return whether the watch can resume from the last delivered revision. After a compaction or a
        restore from a backup, etcd may lack that revision, and the watch then starts from a snapshot."""
        if self._head is None:
            return False
        was = self._watching.was(self._book.keys.head.encode(), self._revision)
        if was is None or [(kv.mod_revision, kv.value) for kv in was.kvs] != [self._head]:
            self._revision, self._head = 0, None
            return False
        return True

    def close(self) -> None:
        self._asking.close()
        self._watching.close()
