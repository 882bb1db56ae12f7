"""One rank's all-reduce of one round: what the Python and the native polling loop share (docs/ftar.md).

Time-outs, probes and blame are decided by the protocol's ``Ring`` in both. A subclass moves the chunks.
"""

from __future__ import annotations

import abc
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from ftruntime.protocol import effects as f
from ftruntime.protocol import messages as m
from ftruntime.protocol.congestion import Window
from ftruntime.protocol.errors import ErrorClass, ErrorReport
from ftruntime.protocol.geometry import Geometry
from ftruntime.protocol.ids import MemberId, Position, Round
from ftruntime.protocol.ring import Ring

from .device.engine import Engine
from .transport.wire import Done, Failed, Sight, Wire
from .transport.wire_errors import error_class

PING_S: Final = 5e-3  # between pings of the neighbours: how long a dead one may go unnoticed
POSITION: Final[Position] = 0  # addresses are (replica, position), and a wire connects one position


@dataclass(frozen=True)
class Patience:
    """How long to wait, in seconds, and how often to try.

    chunk:    without progress, before a neighbour is probed, and then accused
    kernel:   the host for its kernel, and the kernel for its host
    retries:  fresh attempts with each neighbour in a round
    """

    chunk: float = 30.0
    kernel: float = 30.0
    retries: int = 3


class RoundSpec(NamedTuple):
    """Round ``round`` over ``members``, in ring order, as member ``me`` begins it."""

    round: Round
    geometry: Geometry
    members: tuple[MemberId, ...]
    me: MemberId
    window: Window
    patience: Patience
    contributing: bool = True


class Exchange(abc.ABC):
    """``engine`` has begun the round. Call ``turn`` until there is a ``failure`` or it is ``finished``.

    ready:    buckets 0 .. n-1 are launched
    cut:      the connection to the right neighbour broke: bytes that it carried may still arrive
    ignored:  counts of discarded messages: "damaged", "repeated" or "stale"
    """

    def __init__(self, engine: Engine, wire: Wire, spec: RoundSpec, now: float) -> None:
        self._index = index = spec.members.index(spec.me)
        self._engine, self._wire, self._geometry, self._spec = engine, wire, spec.geometry, spec
        self.round, self.me, self.members = spec.round, spec.me, spec.members
        self.left, self.right = spec.members[index - 1], spec.members[(index + 1) % len(spec.members)]
        self.ring = Ring(
            spec.geometry, self.me, self.left, self.right, position=POSITION, round=spec.round,
            window=spec.window, contributing=spec.contributing, chunk_timeout=spec.patience.chunk,
            max_retries=spec.patience.retries,
        )  # fmt: skip
        self._timers: list[float] = []
        self._ping_at = now + PING_S
        self._kernel_at, self._kernel_done = now, engine.flags.done
        self.failure: ErrorReport | None = None
        self.ready = 0
        self.cut = False
        self.ignored: Counter[str] = Counter()

    @abc.abstractmethod
    def start(self, now: float) -> None:
        """Grant the receive slots to the left neighbour: the caller knows that they are free."""

    @abc.abstractmethod
    def launch(self, bucket: int) -> None:
        """Launch ``bucket``, whose gradient is ready. The only method that the launcher's thread calls."""

    @abc.abstractmethod
    def see(self, sight: Sight, now: float) -> None:
        """Handle an event of the wire."""

    @abc.abstractmethod
    def turn(self, now: float) -> bool:
        """Make progress without waiting; returns whether anything moved."""

    @abc.abstractmethod
    def rest(self, idle: int) -> None:
        """Wait after ``idle`` turns in a row in which nothing moved."""

    @abc.abstractmethod
    def stop(self) -> bool:
        """Acknowledge nothing further; returns whether all sums are here."""

    @property
    @abc.abstractmethod
    def finished(self) -> bool:
        """This rank and its right neighbour have all sums, and the last acknowledgement was sent."""

    @property
    @abc.abstractmethod
    def window(self) -> Window:
        """Of a finished round: the congestion window for the next one."""

    @abc.abstractmethod
    def _move(self, effect: f.Effect, now: float) -> None:
        """Carry out an effect of the ring that concerns chunks or credits."""

    def _step(self, method: Callable[..., object], now: float, *arguments: Any) -> object:
        """Give the ring an input, and carry out its effects."""
        out: list[f.Effect] = []
        result = method(*arguments, now, out)
        for effect in out:
            if isinstance(effect, f.SetTimer):
                self._timers.append(now + effect.after)
            elif isinstance(effect, f.Send) and isinstance(effect.message, m.Probe | m.Waiting):
                self._wire.tell(
                    self.left if effect.to[0] == self.left.replica else self.right, effect.message
                )
            else:
                self._move(effect, now)
        return result

    def _timer_due(self, now: float) -> bool:
        return any(at <= now for at in self._timers)

    def _watch(self, now: float) -> None:
        """Notice a hung kernel, a dead neighbour and time-outs."""
        self._watch_kernel(now)
        if now >= self._ping_at:
            self._ping_at = now + PING_S
            for neighbour in {self.left, self.right}:
                self._wire.feel(neighbour)
        if self._timer_due(now):
            self._timers = [at for at in self._timers if at > now]
            self._step(self.ring.timer, now)
        self.failure = self.failure or self.ring.failure

    def _watch_kernel(self, now: float) -> None:
        flags, limit_s = self._engine.flags, self._spec.patience.kernel
        done = flags.done
        if done != self._kernel_done or done >= flags.published:
            self._kernel_done, self._kernel_at = done, now
        elif now - self._kernel_at > limit_s and self.failure is None:
            reason = f"the kernel has not done operation {done} in {limit_s:g} s"
            self.failure = ErrorReport(ErrorClass.LOCAL_FATAL, reason)

    def _lost(self, peer: MemberId, status: str, now: float) -> None:
        self.cut |= peer == self.right
        self._step(self.ring.peer_lost, now, peer.replica, peer.incarnation, status)


def is_cut(end: Done | Failed) -> bool:
    """The connection broke under the write, whose bytes may arrive all the same."""
    return isinstance(end, Failed) and error_class(end.status) is ErrorClass.PEER_LOST
