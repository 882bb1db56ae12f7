"""Applies faults of the network and of the store to the messages of one real rank.

Connections between ranks behave as TCP does: a message that cannot pass is sent when the fault is over, and
order is kept. Requests to a store that cannot be reached are lost, and so are its answers.
"""

from __future__ import annotations

import random
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Iterator
from typing import Any, Final, Literal, TypeAlias

import msgspec

from ftruntime.protocol.ids import Address
from ftruntime.wire import Loop

from .. import vocabulary as v
from ..shape import JobShape
from ..vocabulary import KINDS, AnyFault
from .effects import NETWORK_KINDS
from .injector import Injector, Written

STORE: Final = "store"
STORE_LATENCY_S: Final = 0.005  # what ``store_slow`` multiplies
RESENT_AFTER_S: Final = 0.004  # the first timeout of a lost message, which doubles each time
# Loopback has no speed of its own to lose, so factors apply to a link with these figures.
LINK_LATENCY_S: Final = 1e-4
LINK_BYTES_PER_S: Final = 1e9
LASTING_KINDS: Final = (*NETWORK_KINDS, "store_away", "store_restart", "store_slow")
Party: TypeAlias = Address | Literal["store"]


def transfer_s(size_bytes: int, factor: float) -> float:
    """Return how much longer a message takes on a link that is ``factor`` times slower."""
    return max(0.0, factor - 1) * (LINK_LATENCY_S + size_bytes / LINK_BYTES_PER_S)


class Network:
    """Tells one rank which of its messages the active faults delay, double or drop."""

    def __init__(self, injector: Injector, shape: JobShape) -> None:
        self._injector = injector
        self._shape = shape
        self._random = random.Random(0)
        self._faults = {
            index: msgspec.convert(dict(fault), KINDS[fault.kind])
            for index, fault in injector.faults.items()
            if fault.kind in LASTING_KINDS
        }
        kinds = {injector.faults[index].kind for index in self._faults}
        self._kinds = [kind for kind in LASTING_KINDS if kind in kinds]

    def _hitting(self, source: Party, target: Party) -> Iterator[tuple[Any, float, Written]]:
        """Yield (fault, seconds left, the injector's ``Written`` form of the fault) for each active fault
        that hits messages from ``source`` to ``target``."""
        for kind in self._kinds:
            for index, written, age_s in self._injector.struck(kind):
                left_s = written["duration"] - age_s
                if left_s > 0 and affects(self._faults[index], self._shape, source, target):
                    yield self._faults[index], left_s, written

    def delay_s(self, source: Party, target: Party, size_bytes: int = 0) -> float:
        """Return the longest delay, in seconds, that an active fault adds to a message from ``source`` to
        ``target``."""
        longest_s = 0.0
        for fault, left_s, written in self._hitting(source, target):
            if delay_s := self._delay_s(fault, left_s, size_bytes):
                self._injector.acted(written)
                longest_s = max(longest_s, delay_s)
        return longest_s

    def _delay_s(self, fault: AnyFault, left_s: float, size_bytes: int) -> float:
        match fault:
            case v.MessageDelay():
                return fault.seconds
            case v.MessageReorder():
                return self._random.uniform(0, fault.seconds)
            case v.MessageDuplicate():
                return 0.0
            case v.BandwidthLoss():
                return transfer_s(size_bytes, fault.factor)
            case v.StoreSlow():
                return STORE_LATENCY_S * fault.factor / 2
            case v.MessageLoss():
                late_s = 0.0
                while late_s < left_s and self._random.random() < fault.share:
                    late_s = 2 * late_s + RESENT_AFTER_S
                return min(late_s, left_s)
        return left_s

    def duplicates(self, source: Address, target: Address) -> bool:
        """Return whether a message is delivered twice. Only messages between replicas can be."""
        if source[0] == target[0]:
            return False
        for fault, _, written in self._hitting(source, target):
            if isinstance(fault, v.MessageDuplicate) and self._random.random() < fault.share:
                self._injector.acted(written)
                return True
        return False

    def cut(self, source: Party, target: Party) -> bool:
        """Return whether an active fault drops a request to the store, or an answer from it."""
        for fault, _, written in self._hitting(source, target):
            if not isinstance(fault, v.StoreSlow):
                self._injector.acted(written)
                return True
        return False


def affects(fault: AnyFault, shape: JobShape, source: Party, target: Party) -> bool:
    """Return whether ``fault`` hits the messages that ``source`` sends to ``target``."""
    name, value = hit = fault.target()
    if not name:
        return STORE in (source, target)
    if isinstance(fault, v.Partition):
        return _separates(fault, shape, source, target)
    if source == STORE or target == STORE:
        return False
    if name in ("link", "groups"):
        return _separates(v.Partition(**{name: value}, duration=0), shape, source, target)
    positions = hit.positions(shape)
    return source[0] in hit.replicas(shape) and (not positions or source[1] in positions)


def _separates(fault: v.Partition, shape: JobShape, source: Party, target: Party) -> bool:
    def side(party: Party) -> int | None:
        if fault.link is not None:
            return fault.link.index(party) if party in fault.link else None
        if fault.groups is None:
            return int(party == STORE or shape.building_of(party[0]) != fault.building)
        member = STORE if party == STORE else party[0]
        return next((index for index, group in enumerate(fault.groups) if member in group), None)

    first, second = sides = side(source), side(target)
    return None not in sides and first != second and not (fault.one_way and first != 0)


class DelayLines:
    """Runs actions after a delay. Those with the same key, their *line*, run in the order of the calls."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._lines: defaultdict[Hashable, deque[tuple[float, Callable[[], object]]]] = defaultdict(deque)

    @property
    def empty(self) -> bool:
        return not any(list(self._lines.values()))  # read by another thread too

    def put(self, line: Hashable, delay_s: float, action: Callable[[], object]) -> None:
        if not delay_s and not self._lines[line]:
            action()
            return
        self._lines[line].append((self._loop.now() + delay_s, action))
        self._loop.after(delay_s, lambda: self._release(line))

    def _release(self, line: Hashable) -> None:
        held = self._lines[line]
        while held and held[0][0] <= self._loop.now():
            held.popleft()[1]()
