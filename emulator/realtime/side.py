"""The base of hub and workers: a clock, links to the other processes, and the event loop.

In each turn a process runs due events, flushes its log, sends its messages, and waits for the next event or
message. Flushing before sending ensures that a killed process has logged everything that others have seen.
"""

from __future__ import annotations

import abc
import contextlib
import math
import queue
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from .envelopes import AnyEnvelope, Heartbeat, decode, encode
from .link import Link

if TYPE_CHECKING:
    from ..emulation import Emulation

LOOKS_EVERY_S = 0.05  # longest wait in a turn
STOPPED_S = 0.5  # a process that is this late was paused: its overdue events are moved to now


class Side(abc.ABC):
    """One process of the run.

    number: of this process; 0 is the hub, and no number is given twice
    until:  virtual seconds before which everything has run
    interrupted: the run is to end before the next turn
    """

    def __init__(self, number: int, port: int, speed: float) -> None:
        self.number, self.port, self.speed = number, port, speed
        self.zero: float | None = None  # of the monotonic clock, when the run began
        self.until = 0.0
        self.interrupted = False
        self.over = math.inf
        self.links: dict[int, Link] = {}
        self.running_links: WeakSet[Link] = WeakSet()  # closed ones too, while their threads live
        self.heard: dict[int, float] = {}  # monotonic time of the last packet from each process
        self._out: dict[int, list[AnyEnvelope]] = {}
        self._inbox: queue.SimpleQueue[tuple[Link, bytes | None]] = queue.SimpleQueue()  # filled by links
        self._flush: Callable[[], object] = lambda: None

    def attach(self, job: Emulation) -> None:
        self.job = job
        self._flush = job.log.flush  # type: ignore[attr-defined]
        job.kernel.runner = job.kernel.run_each  # the other members of a ring are elsewhere

    # -- time ------------------------------------------------------------------------------------------

    def now(self) -> float:
        """Virtual seconds."""
        return 0.0 if self.zero is None else self.speed * (time.monotonic() - self.zero)

    def _wall_until(self, virtual: float) -> float:
        """Wall seconds until the virtual time."""
        return LOOKS_EVERY_S if self.zero is None else (virtual - self.now()) / self.speed

    def advance(self) -> float:
        """Let everything due by now run. Returns up to when."""
        now = max(self.until, self.now())
        if self.job.kernel.next_time < now - STOPPED_S * self.speed:
            self.job.kernel.postpone(max(self.until, now - LOOKS_EVERY_S * self.speed))
        self.until = now
        return now

    # -- links ----------------------------------------------------------------------------------------

    def connect(self, other: int, nth: int = 0) -> None:
        link = Link(self.port, self.number, other, nth, lambda _, packet: self._inbox.put((link, packet)))
        self.links[other] = link
        self.running_links.add(link)
        link.start()

    def say(self, other: int, envelope: AnyEnvelope) -> None:
        """Queue ``envelope``, to be sent at the end of the turn."""
        self._out.setdefault(other, []).append(envelope)

    def linked(self, other: int) -> bool:
        link = self.links.get(other)
        return link is not None and link.up

    def turn(self) -> None:
        """Flush the log, send, and receive; wait if there is nothing to do."""
        self._flush()
        self._send()
        wait = min(LOOKS_EVERY_S, self._wall_until(self.job.kernel.next_time))
        with contextlib.suppress(queue.Empty):
            self._hear(*(self._inbox.get(timeout=wait) if wait > 0 else self._inbox.get_nowait()))
        for _ in range(self._inbox.qsize()):
            self._hear(*self._inbox.get_nowait())

    def _send(self) -> None:
        for link in self.links.values():
            if link.silent:
                self.say(link.other, Heartbeat(self.until))
        out, self._out = self._out, {}
        for other, envelopes in out.items():
            if other in self.links:
                self.links[other].send(encode(envelopes))

    def _hear(self, link: Link, packet: bytes | None) -> None:
        other = link.other
        if self.links.get(other) is not link:
            return  # from a link that was dropped
        self.heard[other] = time.monotonic()
        if packet is None:
            self.links.pop(other).close()
            self._out.pop(other, None)
            (self.stuck if link.full else self.lost)(other)
        elif packet:
            for envelope in decode(packet):
                self.hear(other, envelope)
        else:
            self.connected(other)

    def at(self, envelope: AnyEnvelope, handler: Callable[[Any, float], object], event: object) -> None:
        """Call ``handler(event, now)`` at the delivery time of ``envelope``."""
        self.job.kernel.at(max(envelope.time, self.until), handler, event)

    # -- what each side does with it --------------------------------------------------------------------

    @abc.abstractmethod
    def hear(self, other: int, envelope: AnyEnvelope) -> None:
        """Handle a message from process ``other``."""

    @abc.abstractmethod
    def connected(self, other: int) -> None:
        """The link with ``other`` is up."""

    @abc.abstractmethod
    def lost(self, other: int) -> None:
        """The link with ``other`` is lost."""

    @abc.abstractmethod
    def stuck(self, other: int) -> None:
        """The link to ``other`` was dropped because its send queue overflowed. That process is unaware of
        this (!), and will not reconnect."""
