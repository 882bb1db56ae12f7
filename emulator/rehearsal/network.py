"""Applies faults of the network and of the store to the messages of one rehearsed rank.

Connections between ranks behave as TCP does: a message that cannot pass is sent when the fault is over, and
order is kept. Requests to a store that cannot be reached are lost, and so are its answers.
"""

from __future__ import annotations

import contextlib
import random
import time
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Iterator
from typing import Any, Final, Literal, TypeAlias

from faultinject import AnyFault, JobShape
from faultinject import vocabulary as v
from ftruntime.protocol.ids import Address
from ftruntime.wire import Loop

from ..cluster.link_faults import RESENT_AFTER_S
from .faults import is_shared, struck_file
from .settings import Rehearsal

STORE: Final = "store"
STORE_LATENCY_S = 0.005  # what ``store_slow`` multiplies
Party: TypeAlias = Address | Literal["store"]


class Network:
    """Tells one rank which of its messages the active faults delay or drop.

    A fault begins for all processes when one of them creates its ``struck_file``.
    """

    def __init__(self, rehearsal: Rehearsal) -> None:
        self._shape = rehearsal.shape
        self._random = random.Random(0)
        self._faults = {
            struck_file(rehearsal.folder, index): fault
            for index, fault in enumerate(rehearsal.faults)
            if is_shared(fault)
        }

    def _active(self) -> Iterator[tuple[Any, float]]:
        """Yield each active fault with the seconds that it has left."""
        for file, fault in list(self._faults.items()):
            if hasattr(fault, "duration") and file.exists():
                if (left_s := file.stat().st_mtime + fault.duration - time.time()) > 0:
                    yield fault, left_s
                else:
                    del self._faults[file]

    def delay_s(self, source: Party, target: Party) -> float:
        """Return the longest delay, in seconds, that an active fault adds to a message from ``source`` to
        ``target``."""
        hits = ((f, left_s) for f, left_s in self._active() if affects(f, self._shape, source, target))
        return max((self._delay_s(fault, left_s) for fault, left_s in hits), default=0.0)

    def _delay_s(self, fault: AnyFault, left_s: float) -> float:
        match fault:
            case v.MessageDelay():
                return fault.seconds
            case v.MessageReorder():
                return self._random.uniform(0, fault.seconds)
            case v.StoreSlow():
                return STORE_LATENCY_S * fault.factor / 2
            case v.MessageLoss():
                late_s = 0.0
                while late_s < left_s and self._random.random() < fault.share:
                    late_s = 2 * late_s + RESENT_AFTER_S
                return min(late_s, left_s)
        return left_s

    def cut(self, source: Party, target: Party) -> bool:
        """Return whether an active fault drops a request to the store, or an answer from it."""
        outages = (fault for fault, _ in self._active() if not isinstance(fault, v.StoreSlow))
        return any(affects(fault, self._shape, source, target) for fault in outages)

    def loses_answer(self) -> bool:
        """Return whether the store's answer to a write is lost.

        All leaders share the count of lost answers by creating one file for each.
        """
        for file, fault in list(self._faults.items()):
            if isinstance(fault, v.StoreLostAnswer) and file.exists():
                for number in range(fault.count):
                    with contextlib.suppress(FileExistsError):
                        file.with_suffix(f".{number}").touch(exist_ok=False)
                        return True
                del self._faults[file]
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
    """Runs actions after a delay, and keeps the order of the actions that share a line."""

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
