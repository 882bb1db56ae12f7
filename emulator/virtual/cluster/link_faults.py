"""Network link faults: loss, delay, reordering, partitions and broken connections.

Connections are reliable, as RDMA queue pairs and TCP are. A message into a link that is down or
partitioned is held and sent again until the fault is over, and then arrives. If that would take longer
than ``reset_after``, the connection is reset: the message, and all later ones until the reset, never
arrive, and the sender learns ``PeerLost`` at the reset. What is sent after the reset goes over a fresh
connection. On a ``lossy`` link, some messages break the connection instead. The sender learns of a
*transient* failure after ``TRANSIENT_AFTER``, and what it sends until then is lost.
A randomly lost message is sent again with a growing delay, and after ``TRIES`` losses the connection breaks.
A late message delays only the later messages on the same link.

Faults are evaluated when a message is sent, so add each no later than its start time. A hash of (seed, link,
number of the message on the link) decides at which messages a lossy link breaks.
"""

import enum
import math
from collections.abc import Callable
from typing import NamedTuple

from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ids import Address, Position, Replica

from ..engine.hashing import MASK, mix

TRANSIENT_AFTER = 1e-3  # seconds of hardware retries before a completion says "retry exceeded"
RESENT_AFTER_S, TRIES = 4e-3, 7  # of a lost message: the first time-out, doubled each time; how many tries

Link = tuple[Address, Address]


class LinkFaultKind(enum.StrEnum):
    DOWN = "down"  # nothing passes; a partition when the groups are large. One way: add it twice
    LOSSY = "lossy"  # ``amount`` of the messages (0..1) break their connection
    BANDWIDTH = "bandwidth"  # bandwidth is multiplied by ``amount`` (1e-6..1)
    LOSS = "loss"  # ``amount`` of the messages (0..1) are lost, and sent again
    DELAY = "delay"  # every message takes ``amount`` seconds longer
    JITTER = "jitter"  # every message takes up to ``amount`` seconds longer
    DOUBLE = "double"  # ``amount`` of the messages (0..1) arrive twice


class Group(NamedTuple):
    """Selects the ranks that match every field. An empty field matches any rank."""

    replicas: frozenset[Replica] = frozenset()
    positions: frozenset[int] = frozenset()

    def has(self, address: Address) -> bool:
        replicas, positions = self
        return (not replicas or address[0] in replicas) and (not positions or address[1] in positions)


EVERYONE = Group()


class LinkFault(NamedTuple):
    """A fault of the links from ``source`` to ``target``, from ``start`` until ``end`` in seconds."""

    kind: LinkFaultKind
    start: float
    end: float
    source: Group = EVERYONE
    target: Group = EVERYONE
    amount: float = 0.0
    seed: int = 0

    def hits(self, source: Address, target: Address, time: float) -> bool:
        return self.start <= time < self.end and self.source.has(source) and self.target.has(target)

    def check(self) -> None:
        """Raise ConfigError if a field is invalid, and name its value."""
        if not 0.0 <= self.start < self.end:
            raise ConfigError(
                f"a {self.kind} fault from {self.start} s to {self.end} s must end after it starts"
            )
        low, high = _AMOUNTS[self.kind]
        if not low <= self.amount <= high:
            raise ConfigError(
                f"a {self.kind} fault of amount {self.amount} must lie within {low:g}..{high:g}"
            )


_AMOUNTS = {
    LinkFaultKind.DOWN: (0.0, 0.0),
    LinkFaultKind.LOSSY: (0.0, 1.0),
    LinkFaultKind.BANDWIDTH: (1e-6, 1.0),
    LinkFaultKind.LOSS: (0.0, 1.0),
    LinkFaultKind.DELAY: (0.0, math.inf),
    LinkFaultKind.JITTER: (0.0, math.inf),
    LinkFaultKind.DOUBLE: (0.0, 1.0),
}


class LinkFailure(NamedTuple):
    """When a sender learns that its message failed, and whether the peer is ``lost`` or may be retried."""

    time: float
    lost: bool


def _lost_times(share: float, draw: int) -> float:
    """Return a message's retransmission delay if each attempt is lost with probability ``share``, or infinity
    if all attempts are lost. ``draw`` supplies the random bits."""
    late = 0.0
    for tried in range(TRIES):
        if draw >= share * (MASK + 1):
            return late
        late += RESENT_AFTER_S * (1 << tried)
        draw = mix(draw)
    return math.inf


_LATE: dict[LinkFaultKind, Callable[[float, int], float]] = {
    LinkFaultKind.LOSS: _lost_times,
    LinkFaultKind.DELAY: lambda seconds, draw: seconds,
    LinkFaultKind.JITTER: lambda seconds, draw: seconds * (draw / (MASK + 1)),
}


class LinkFaults:
    """Tracks all link faults and their after-effects: broken connections and delayed messages."""

    def __init__(self, reset_after: float) -> None:
        self._reset_after = reset_after
        self._faults: list[LinkFault] = []
        self._broken: dict[Link, LinkFailure] = {}
        self._latest: dict[Link, float] = {}  # last arrival on a link while any fault was about
        self._sent: dict[Link, int] = {}  # messages on a lossy link
        self._drawn: dict[tuple[LinkFaultKind, float, Link], int] = {}  # draws made so far
        self._until: dict[Address, float] = {}  # by sender: when faults and their after-effects end
        self._quiet = 0.0  # when all faults and their after-effects end

    def add(self, fault: LinkFault) -> None:
        fault.check()
        self._faults.append(fault)
        for address, until in self._until.items():
            if fault.source.has(address):
                self._until[address] = max(until, fault.end)
        self._quiet = max(self._quiet, fault.end)

    def over(self, now: float) -> bool:
        return now >= self._quiet

    def clear(self) -> None:
        """Forget all faults. Call it only when ``over`` says that they have ended."""
        for left in (self._faults, self._broken, self._latest, self._sent, self._drawn, self._until):
            left.clear()

    def may_hit(self, address: Address, now: float) -> bool:
        """Whether a fault or its after-effects can touch a message that ``address`` sends at ``now``. The
        answer depends only on the faults and on what this address has sent."""
        until = self._until.get(address)
        if until is None:
            ends = [fault.end for fault in self._faults if fault.source.has(address)]
            until = self._until[address] = max(ends, default=0.0)
        return now < until

    def positions(self) -> frozenset[Position] | None:
        """Return the positions whose messages a fault may affect, or None for all."""
        each = [fault.source.positions for fault in self._faults]
        return frozenset[Position]().union(*each) if all(each) else None

    def begin(self, source: Address, target: Address, now: float) -> float:
        """Return when a message that is sent at ``now`` departs, or infinity if it will never arrive."""
        link = (source, target)
        broken = self._broken.get(link)
        if broken is not None and now < broken.time:
            return math.inf
        opened = self._opens(source, target, now)
        late = self._late(link, opened)
        given_up = late == math.inf
        if opened + (0.0 if given_up else late) > now + self._reset_after:
            return self._break(link, LinkFailure(now + self._reset_after, True))
        if given_up or self._loses(link, opened):
            return self._break(link, LinkFailure(opened + TRANSIENT_AFTER, False))
        return opened + late

    def _break(self, link: Link, failure: LinkFailure) -> float:
        self._broken[link] = failure
        self._lasts(link[0], failure.time)
        return math.inf

    def _lasts(self, source: Address, time: float) -> None:
        """Record that a fault's after-effects may touch the messages of ``source`` until ``time``."""
        self._quiet = max(self._quiet, time)
        self._until[source] = max(self._until.get(source, 0.0), time)

    def _opens(self, source: Address, target: Address, now: float) -> float:
        """Return the first time from ``now`` on at which no fault holds the link down."""
        time, moved = now, True
        while moved:
            moved = False
            for fault in self._faults:
                if fault.kind is LinkFaultKind.DOWN and fault.hits(source, target, time):
                    time, moved = fault.end, True
        return time

    def open_both(self, source: Address, target: Address, now: float) -> float:
        """Return the time at which the link is next open in both directions, so that the ranks can reconnect.

        An earlier break of the connection from ``source`` to ``target`` is then forgotten. If the wait is so
        long that the new connection would be reset, return infinity and forget nothing.
        """
        there = self._opens(source, target, now)
        both = self._opens(target, source, there)
        if both > now + self._reset_after:
            return math.inf
        self._broken.pop((source, target), None)
        return both

    def _loses(self, link: Link, time: float) -> bool:
        for fault in self._faults:
            if fault.kind is LinkFaultKind.LOSSY and fault.hits(*link, time):
                number = self._sent[link] = self._sent.get(link, 0) + 1
                (a, b), (c, d) = link
                draw = mix(fault.seed ^ mix(a << 48 ^ b << 24 ^ mix(c << 48 ^ d << 24 ^ number)))
                if draw < fault.amount * (MASK + 1):
                    return True
        return False

    def _late(self, link: Link, time: float) -> float:
        """Return the seconds by which faults delay a message, or infinity if the sender gives it up."""
        late = 0.0
        for fault in self._faults:
            if fault.kind in _LATE and fault.hits(*link, time):
                late += _LATE[fault.kind](fault.amount, self._draw(fault, link))
        return late

    def _draw(self, fault: LinkFault, link: Link) -> int:
        """Return 64 random bits for the next message on ``link``. They do not depend on the position, because
        the emulator may run one position on behalf of many identical ones."""
        key = (fault.kind, fault.start, link)
        number = self._drawn[key] = self._drawn.get(key, 0) + 1
        return mix(fault.seed ^ mix(link[0][0] << 48 ^ link[1][0] << 24 ^ number))

    def doubles(self, source: Address, target: Address, time: float) -> bool:
        """Whether what ``source`` sends to ``target`` at ``time`` arrives twice."""
        link, double = (source, target), LinkFaultKind.DOUBLE
        hits = [f for f in self._faults if f.kind is double and f.hits(source, target, time)]
        return any([self._draw(fault, link) < fault.amount * (MASK + 1) for fault in hits])

    def bandwidth(self, source: Address, target: Address, time: float) -> float:
        """Return the factor by which faults scale the bandwidth of the link at ``time``."""
        slowing = (fault for fault in self._faults if fault.kind is LinkFaultKind.BANDWIDTH)
        return math.prod((fault.amount for fault in slowing if fault.hits(source, target, time)), start=1.0)

    def in_order(self, source: Address, target: Address, arrival: float) -> float:
        """Return ``arrival``, delayed if needed so that no message overtakes another on this link."""
        link = (source, target)
        arrival = max(arrival, self._latest.get(link, 0.0))
        self._latest[link] = arrival
        self._lasts(source, arrival)
        return arrival

    def failure(self, source: Address, target: Address) -> LinkFailure:
        return self._broken[source, target]
