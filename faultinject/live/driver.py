"""Extends the driver of a real rank to report named fault points, and to apply faults to its messages."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import groupby
from typing import Any, Final

from ftruntime.driver import Driver
from ftruntime.driver.peers.links import RangeOffer
from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol import messages as m
from ftruntime.protocol.ids import Address
from ftruntime.protocol.plan import Catcher
from ftruntime.protocol.store import Cas, CasDone, Put
from ftruntime.wire import Frame, Loop

from ..recognise import point_of_effect, point_of_event
from ..shape import JobShape
from . import _partial_sums
from ._slow_fetch import SlowFetch
from .effects import CLOCK_KINDS, slowdown
from .injector import Injector
from .network import STORE, DelayLines, Network, transfer_s

POLL_S: Final = 0.05


class PointedDriver(Driver):
    """A driver that calls ``reached`` at each named fault injection point. Subclasses override that hook."""

    def reached(self, name: str) -> None:
        """Called when the rank reaches the fault injection point ``name``. The base class does nothing."""

    def handle(self, event: e.Event) -> None:
        """Call ``reached`` with the event's fault injection point, if it has one, then handle the event."""
        if name := point_of_event(self.rank, event):
            self.reached(name)
        super().handle(event)

    def _carry_out(self, effects: Sequence[f.Effect]) -> None:
        """Carry out the effects one by one, so that a fault injected at one effect comes after all earlier
        effects and before all later ones."""
        for run in _one_by_one(effects):
            if name := point_of_effect(self.rank, run[0]):
                self.reached(name)
            super()._carry_out(run)


def _one_by_one(effects: Sequence[f.Effect]) -> Iterator[list[f.Effect]]:
    """Yield each effect by itself, except consecutive chunks of the ring. They have no fault point, and a
    driver joins them into one frame only if it gets them together."""
    for is_post, alike in groupby(effects, lambda effect: isinstance(effect, f.Post)):
        run = list(alike)
        yield from [run] if is_post else ([effect] for effect in run)


class FaultyClock:
    """Replaces the clock of ``loop`` by one that faults can skew or make jump. The protocol takes its time
    and its timers from it."""

    def __init__(self, injector: Injector, loop: Loop) -> None:
        self._injector = injector
        self._earlier_s = self._gained_s()  # a new life sees no jump that came before it
        parts: Any = loop
        select = parts._selector.select
        parts.now = self.now
        parts._selector.select = lambda timeout: select(timeout and timeout / self._rate())

    def now(self) -> float:
        return time.monotonic() + self._gained_s() - self._earlier_s

    def _gained_s(self) -> float:
        gained_s = 0.0
        for kind in CLOCK_KINDS:
            for _, fault, age_s in self._injector.struck(kind):
                if fault.hits(self._injector.address()):
                    gained_s += fault.jump or (fault.rate - 1) * min(age_s, fault.duration)
        return gained_s

    def _rate(self) -> float:
        return math.prod(float(fault.rate) for fault in self._injector.active("clock_skew"))


class StrikingDriver(PointedDriver):
    """A driver that reports fault points to an ``Injector``, and delays or corrupts messages for it."""

    def arm(self, injector: Injector) -> None:
        """Let ``injector`` inject faults into this driver and its messages. Call this before ``start``."""
        self.injector = injector
        shape = JobShape(replicas=self.config.replicas, ranks_per_replica=self.config.ranks_per_replica)
        self.network = Network(injector, shape)
        self._delayed = DelayLines(self.loop)
        self._partial_sums = _partial_sums.PartialSums(self, injector)
        self.slow_fetch = SlowFetch(self, self.has_slow_source)
        if any(fault.kind in CLOCK_KINDS for fault in injector.faults.values()):
            FaultyClock(injector, self.loop)
        links: Any = self.links
        links.transfer = partial(self._transfer, links.transfer)
        links.lives.name = partial(self._name, links.lives.name)
        self._handlers[f.StoreCall] = self._ask_store
        self._handlers[f.SendRange] = self._send_range

    def reached(self, name: str) -> None:
        if not (name == _partial_sums.POINT and self._partial_sums.is_on):
            self.injector.reached(name, self.device.state.step)

    def has_slow_source(self, catcher: Catcher) -> bool:
        """Return whether the state transfer to ``catcher`` is to last several steps."""
        sources = {donor.replica for donor in catcher.donors}
        slow = [
            fault
            for _, fault, age_s in self.injector.struck("donor_slow")
            if age_s < fault.duration and (fault.rank[0] if fault.rank else fault.replica) in sources
        ]
        for fault in slow:  # also if this source then sends no range
            self.injector.acted(fault)
        return bool(slow)

    def _carry_out(self, effects: Sequence[f.Effect]) -> None:
        for run in _one_by_one(effects):
            carry_out = partial(super()._carry_out, run)
            if not self.slow_fetch.holds(run[0], carry_out):
                carry_out()

    @property
    def delays(self) -> bool:
        """Whether a fault is holding messages back."""
        return not self._delayed.empty

    def stop(self, seconds: float = 5.0) -> None:
        """Deliver the delayed messages, as the kernel would after the process has ended, and then stop."""
        while self.delays:
            time.sleep(POLL_S)
        super().stop(seconds)

    def _send_range(self, effect: f.SendRange) -> None:
        if self.injector.take("donor_lost", effect.to):
            self.injector.crash()
        self.states.send_range(effect)

    def _transfer(self, send: Callable[..., None], to: Address, frame: Frame, bulk: bool = False) -> None:
        factor = slowdown(self.injector, "link")
        size = frame.size
        range_bytes = _range_bytes(frame) if bulk and self.injector.faults else 0
        if range_bytes:
            size = max(size, range_bytes)
            factor *= math.prod(fault.factor for fault in self.injector.active("donor_slow"))
            if self.injector.take("corrupt_range"):
                spoilt = bytearray(frame.views[-1])
                # An offer ends with its checksum. The bytes of a small state may end in unused padding.
                spoilt[-1 if len(frame.views) == 1 else 0] ^= 1
                frame.views[-1] = memoryview(spoilt)
        delay_s = self.network.delay_s(self.address, to, size) + transfer_s(size, factor)
        if delay_s or not self._delayed.empty:  # its round may be over by then, and its memory reused
            frame.views = [memoryview(bytes(view)) for view in frame.views]
            frame.lent = False  # or the socket would read the copy's pages after they were freed
        # A payload lands in memory that the receiver has set aside for it once.
        is_doubled = len(frame.views) == 1 and self.network.duplicates(self.address, to)
        for each in (frame, frame.again()) if is_doubled else (frame,):
            # Nothing queues behind the state, so that a slow source delays no step.
            self._delayed.put((to, bool(range_bytes)), delay_s, partial(send, to, each, bulk))

    def _name(self, name: Callable[..., None], peer: int, life: int, number: int, card: bytes = b"") -> None:
        """Delay a peer's new card like its messages, or a partition would look like a broken all-reduce."""
        name(peer, life, number)
        if card and peer != self.address[0]:
            delay_s = self.network.delay_s((peer, self.address[1]), self.address)
            self._delayed.put(("card", peer), delay_s, partial(name, peer, life, number, card))

    def _ask_store(self, effect: f.StoreCall) -> None:
        is_refused = isinstance(effect.request, Cas | Put) and self.injector.active("store_leader_change")
        if not (is_refused or self.network.cut(self.address, STORE)):
            delay_s = self.network.delay_s(self.address, STORE)
            self._delayed.put("to the store", delay_s, partial(self.store.store_call, effect))

    def handle(self, event: e.Event) -> None:
        if not isinstance(event, e.StoreAnswer | e.Watched):
            if not self.slow_fetch.holds(event, partial(super().handle, event)):
                super().handle(event)
        elif not (isinstance(event, e.StoreAnswer) and self._is_lost(event.answer)):
            delay_s = self.network.delay_s(STORE, self.address)
            self._delayed.put("from the store", delay_s, partial(super().handle, event))

    def _is_lost(self, answer: object) -> bool:
        if self.network.cut(STORE, self.address):
            return True
        return isinstance(answer, CasDone) and self.injector.take("store_lost_answer") is not None


def _range_bytes(frame: Frame) -> int:
    """Return the bytes of a state that ``frame`` carries or offers."""
    message = frame.message
    if isinstance(message, RangeOffer):
        return message.size
    return sum(map(len, frame.views[1:])) if isinstance(message, m.RangeData) else 0
