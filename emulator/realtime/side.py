"""The base of hub and workers: a clock, links to the other processes, and the event loop.

In each turn a process runs due events, flushes its log, sends its messages, and waits for the next event or
message. Flushing before sending ensures that a killed process has logged everything that others have seen.
"""

from __future__ import annotations

import abc
import math
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from ftruntime.wire import Connection, Frame, Listener, Loop, PeerIdentity

from .envelopes import AnyEnvelope, decode

if TYPE_CHECKING:
    from ..emulation import Emulation

LOOPBACK = "127.0.0.1"
MOST_QUEUED = 256 << 20  # bytes for a process that does not read; beyond that, its link is reset
PATIENCE = 60.0  # multiplies the time limits of a handshake, since the other process may be stopped
LOOKS_EVERY_S = 0.05  # longest wait in a turn
STOPPED_S = 0.5  # a process that is this late was paused: its overdue events are moved to now


class Side(abc.ABC):
    """Holds the clock, links and event loop of one process of a real-time run: the hub or a worker.

    number: identifies this process; 0 is the hub, and no number is given twice
    port:   the port at which it listens; 0: any free one. Raises OSError if it is taken
    token:  the secret of the run, without which no connection is accepted
    until:  the virtual time before which all events have run
    interrupted: whether the run is to end before the next turn
    """

    def __init__(self, number: int, port: int, token: bytes, speed: float) -> None:
        self.number, self.token, self.speed = number, token, speed
        self.zero: float | None = None  # of the monotonic clock, when the run began
        self.until = 0.0
        self.interrupted = False
        self.over = math.inf
        self.links: dict[int, Connection] = {}
        self.heard: dict[int, float] = {}  # monotonic time of the last message from each process
        self._out: dict[int, list[AnyEnvelope]] = {}  # for each process that is connected, or expected
        self._me = PeerIdentity("worker", "emulation", life=number)
        self._loop = Loop()
        self._loop.patience = PATIENCE
        self._listener = Listener(self._loop, LOOPBACK, port, token, lambda: self._me, decode, self._met)
        self.port = self._listener.endpoint.port
        self._flush: Callable[[], object] = lambda: None

    def attach(self, job: Emulation) -> None:
        self.job = job
        self._flush = job.log.flush  # type: ignore[attr-defined]
        job.kernel.runner = job.kernel.run_each  # the other members of a ring are elsewhere

    # -- time ------------------------------------------------------------------------------------------

    def now(self) -> float:
        """Return the current time in virtual seconds, or 0 before the run has begun."""
        return 0.0 if self.zero is None else self.speed * (time.monotonic() - self.zero)

    def _wall_until(self, virtual: float) -> float:
        """Return how many real seconds remain until the time ``virtual``."""
        return LOOKS_EVERY_S if self.zero is None else (virtual - self.now()) / self.speed

    def advance(self) -> float:
        """Return the virtual time up to which events may run now. If this process was paused, first postpone
        the events that became overdue."""
        now = max(self.until, self.now())
        if self.job.kernel.next_time < now - STOPPED_S * self.speed:
            self.job.kernel.postpone(max(self.until, now - LOOKS_EVERY_S * self.speed))
        self.until = now
        return now

    # -- links ----------------------------------------------------------------------------------------

    def expect(self, other: int) -> None:
        """Queue the messages for process ``other`` from now on, until it has connected."""
        self._out[other] = []

    def say(self, other: int, envelope: AnyEnvelope) -> None:
        """Queue ``envelope`` for process ``other``, to be sent at the end of this event loop iteration. Drop
        it if that process is neither connected nor expected to connect."""
        if other in self._out:
            self._out[other].append(envelope)

    def turn(self) -> None:
        """Flush the log, send, and receive; wait if there is nothing to do."""
        self._flush()
        self._send()
        self._receive(min(LOOKS_EVERY_S, self._wall_until(self.job.kernel.next_time)))

    def _send(self) -> None:
        for other, link in self.links.items():
            link.send_all(map(Frame, self._out[other]))
            self._out[other].clear()

    def _receive(self, most_seconds: float) -> None:
        alarm = self._loop.after(most_seconds, lambda: None)
        self._loop.turn()
        alarm.cancel()

    def _met(self, link: Connection, who: PeerIdentity) -> None:
        other = who.life
        if other in self.links:  # only the other end has seen the reset of that link
            self._broken(other, self.links[other])
        link.room = MOST_QUEUED
        link.on_message = partial(self._received, other)
        link.on_lost = lambda reason: self._broken(other, link)
        self.links[other] = link
        self._out.setdefault(other, [])
        self.connected(other)

    def _received(self, other: int, envelope: AnyEnvelope, payload: object) -> None:
        self.heard[other] = time.monotonic()
        self.hear(other, envelope)

    def _broken(self, other: int, link: Connection) -> None:
        if self.links.get(other) is link:
            self.drop(other)
            self.lost(other)

    def drop(self, other: int) -> None:
        """Close the link with ``other``, if there is one, and forget what was to be sent."""
        self._out.pop(other, None)
        if other in self.links:
            self.links.pop(other).close()

    def close(self) -> None:
        """Close all sockets."""
        for other in list(self.links):
            self.drop(other)
        self._listener.close()
        self._loop.stop()
        self._loop.run()  # a stopped loop only closes its own descriptors

    def at(self, envelope: AnyEnvelope, handler: Callable[[Any, float], object], event: object) -> None:
        """Call ``handler(event, now)`` at the delivery time of ``envelope``."""
        self.job.kernel.at(max(envelope.time, self.until), handler, event)

    # -- what each side does with it --------------------------------------------------------------------

    @abc.abstractmethod
    def hear(self, other: int, envelope: AnyEnvelope) -> None:
        """Called for each message that arrives from process ``other``."""

    @abc.abstractmethod
    def connected(self, other: int) -> None:
        """Called when a link with process ``other`` has been made."""

    @abc.abstractmethod
    def lost(self, other: int) -> None:
        """Called when the link with process ``other`` has been lost."""
