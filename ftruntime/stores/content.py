"""A job's whole store as one value, for back ends that can update a value atomically (docs/backends.md)."""

import math

import msgspec

from ftruntime.protocol import store

from .messages import Changed, CurrentState, RankEndpoint, RankEndpoints
from .seam import StoreUnavailable
from .snapshot import Snapshot, sit, snapshot

FORMAT = 1
_envelope = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw]).decode
_body = msgspec.msgpack.Decoder(tuple[Snapshot, list[float]]).decode  # and when each lease expires


class StoreContent:
    """Holds a job's data for a plug-in store, and applies changes to it.

    The plug-in does three things as one atomic operation. It loads the content from the bytes ``stored``,
    makes its change, and saves ``bytes(content)`` if ``modified`` is true.

    news:  the changes since it was loaded, to be delivered to watchers
    Times are seconds on a clock that all clients share. Raises StoreUnavailable if ``stored`` is unreadable.
    """

    def __init__(self, stored: bytes = b"") -> None:
        content, expiries = _decoded(stored) if stored else (Snapshot(), [])
        self._register, self._seats = content.restored()
        leases = self._register.leases
        for member, expires in zip(leases, expiries, strict=True):
            leases[member] = leases[member]._replace(expires=expires)
        self.news: list[Changed | RankEndpoints] = []
        self._renewed = False

    def __bytes__(self) -> bytes:
        expiries = [lease.expires for lease in self._register.leases.values()]
        return msgspec.msgpack.encode((FORMAT, (snapshot(self._register, self._seats), expiries)))

    @property
    def modified(self) -> bool:
        return self._renewed or bool(self.news)

    @property
    def next_expiry(self) -> float:
        """The time at which the next lease ends and ``expire`` is due; infinity if there is no lease."""
        return min((lease.expires for lease in self._register.leases.values()), default=math.inf)

    def state(self) -> CurrentState:
        """Return the whole content, as the first message of a watch."""
        return CurrentState(self._register.view(), tuple(self._seats.values()))

    def execute(self, request: store.Request, now: float) -> store.Answer:
        """Carry out ``request`` at time ``now``, and add the changes that it makes to ``news``."""
        answer = self._register.execute(request, now)
        self._renewed |= isinstance(request, store.Renew)
        self._collect_news()
        return answer

    def expire(self, now: float) -> None:
        """End the leases that are due."""
        self._register.expire_due(now)
        self._collect_news()

    def announce(self, seat: RankEndpoint) -> None:
        """Record where a rank listens, unless a later life of it has done so."""
        if sit(self._seats, seat):
            self.news.append(RankEndpoints((seat,)))

    def _collect_news(self) -> None:
        self.news += map(Changed, self._register.changes)
        self._register.changes.clear()


def _decoded(stored: bytes) -> tuple[Snapshot, list[float]]:
    try:
        number, body = _envelope(stored)
        if number > FORMAT:
            raise StoreUnavailable(f"the store's content has format {number}, not {FORMAT}: upgrade fthsdp")
        return _body(body)
    except msgspec.DecodeError as error:
        raise StoreUnavailable(f"the store's content is damaged ({error}): start with an empty one") from None
