"""The base class that runs one all-reduce round at one rank, with a Python or a C++ polling loop.

The protocol's ``Ring`` state machine handles timeouts, probes silent neighbours, and decides which replica
caused a failure. A subclass moves the chunks (ftar/README.md).
"""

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
from ftruntime.protocol.ids import MemberId, Position, Replica, Round
from ftruntime.protocol.ring import Ring

from ._deadline import Deadline
from .device.engine import Engine
from .transport.wire import Done, Failed, Wire, WireEvent
from .transport.wire_errors import error_class

PING_S: Final = 5e-3  # between pings of the neighbours: how long a dead one may go unnoticed
POSITION: Final[Position] = 0  # addresses are (replica, position), and a wire connects one position


@dataclass(frozen=True)
class Patience:
    """The timeouts, in seconds, and the number of retries of an all-reduce.

    chunk:    a neighbour is probed after this long without progress, and blamed after twice as long
    kernel:   how long the host waits for its kernel, and the kernel for its host
    retries:  the most reconnections to each neighbour within a round
    """

    chunk: float = 30.0
    kernel: float = 30.0
    retries: int = 3


class RoundSpec(NamedTuple):
    """The parameters with which member ``me`` begins a round. ``members`` are in ring order."""

    round: Round
    geometry: Geometry
    members: tuple[MemberId, ...]
    me: MemberId
    window: Window
    patience: Patience
    contributing: bool = True


class Exchange(abc.ABC):
    """Runs one round with the two ring neighbours, after ``engine`` has begun that round. Call ``turn`` until
    ``failure`` is set or ``finished`` is true.

    ready:    the number of buckets that have been handed to the engine, in order
    cut:      the connection to the right neighbour broke: bytes that it carried may still arrive
    ignored:  counts of discarded messages: "repeated" or "stale"
    """

    def __init__(self, engine: Engine, wire: Wire, spec: RoundSpec, now: float) -> None:
        self._index = index = spec.members.index(spec.me)
        self._engine = engine
        self._wire = wire
        self._geometry = spec.geometry
        self._spec = spec
        self.round = spec.round
        self.me = spec.me
        self.members = spec.members
        self.left = spec.members[index - 1]
        self.right = spec.members[(index + 1) % len(spec.members)]
        self.ring = Ring(
            spec.geometry,
            self.me,
            self.left,
            self.right,
            position=POSITION,
            round=spec.round,
            window=spec.window,
            contributing=spec.contributing,
            chunk_timeout=spec.patience.chunk,
            max_retries=spec.patience.retries,
        )
        self._timers: list[float] = []
        self._ahead: dict[MemberId, tuple[Round, Replica | None]] = {}  # their round, and the last answer
        self._ping_at = now + PING_S
        self._kernel_deadline: Deadline | None = None
        self._kernel_done = engine.flags.done
        self.failure: ErrorReport | None = None
        self.ready = 0
        self.cut = False
        self.ignored: Counter[str] = Counter()

    @abc.abstractmethod
    def start(self, now: float) -> None:
        """Start the round by letting the left neighbour write into the receive slots, which must be free."""

    @abc.abstractmethod
    def launch(self, bucket: int) -> None:
        """Hand ``bucket``, whose gradient is ready, to the engine. This is the only method that the kernel
        launcher's thread calls."""

    @abc.abstractmethod
    def see(self, event: WireEvent, now: float) -> None:
        """Process a message, the end of a write, or the loss of a peer, as reported by the wire."""

    @abc.abstractmethod
    def turn(self, now: float) -> bool:
        """Make what progress is possible without waiting, and return whether there was any."""

    @abc.abstractmethod
    def rest(self, idle: int) -> None:
        """Sleep briefly, after ``idle`` consecutive polls without progress."""

    @abc.abstractmethod
    def stop(self) -> bool:
        """Stop acknowledging chunks, and return whether this rank has the complete all-reduce result."""

    @property
    @abc.abstractmethod
    def finished(self) -> bool:
        """Whether this rank and the next in the ring have the full result, and the last ack was sent."""

    @property
    @abc.abstractmethod
    def window(self) -> Window:
        """The congestion window with which the next round starts. It is valid once this round has
        finished."""

    @abc.abstractmethod
    def _move(self, effect: f.Effect, now: float) -> None:
        """Carry out a request of the ring's state machine to sum, send or acknowledge chunks."""

    def doze(self, wait: Callable[[], bool]) -> bool:
        """Sleep by calling ``wait`` if no bucket's kernel is launched yet, and return whether it slept. After
        the first launch this thread must stay awake to move chunks."""
        return self.ready == 0 and wait()

    def replay(self, now: float) -> None:  # noqa: B027
        """Feed the C++ loop's progress into the ring's state machine. Without that loop, do nothing."""

    def probed_from(self, peer: MemberId, round: Round, now: float) -> None:
        """Record that ``peer`` is already waiting for this rank in a later ``round``. This rank then keeps
        telling the peer which replica it is itself waiting for, so that the peer does not blame it (!).
        """
        self.replay(now)
        self._ahead[peer] = (round, None)

    def _step(self, method: Callable[..., object], now: float, *arguments: Any) -> object:
        """Call ``method`` of the protocol's ring, and carry out the effects that it produces."""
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
        """Check for a hung kernel, ping the neighbours, and fire the timers that are due."""
        self._watch_kernel(now)
        if now >= self._ping_at:
            self._ping_at = now + PING_S
            for neighbour in sorted({self.left, self.right}):
                self._wire.feel(neighbour)
        if self._timer_due(now):
            self._timers = [at for at in self._timers if at > now]
            self._step(self.ring.timer, now)
        for peer, (round, told) in self._ahead.items():
            if told != (culprit := self.ring.culprit):
                self._ahead[peer] = (round, culprit)
                self._wire.tell(peer, m.Waiting(round, self.me.incarnation, culprit))
        self.failure = self.failure or self.ring.failure

    def _watch_kernel(self, now: float) -> None:
        flags = self._engine.flags
        limit_s = self._spec.patience.kernel
        done = flags.done
        if done != self._kernel_done or done >= flags.published:
            self._kernel_done = done
            self._kernel_deadline = None
        elif self._kernel_deadline is None:
            self._kernel_deadline = Deadline(limit_s, now)
        elif self._kernel_deadline.has_passed(now) and self.failure is None:
            reason = f"the kernel has not done operation {done} in {limit_s:g} s"
            self.failure = ErrorReport(ErrorClass.LOCAL_FATAL, reason)

    def _lost(self, peer: MemberId, status: str, now: float) -> None:
        self.cut |= peer == self.right
        self._step(self.ring.peer_lost, now, peer.replica, peer.incarnation, status)


def is_cut(end: Done | Failed) -> bool:
    """Return whether a write failed because its connection broke. The bytes of such a write may still
    arrive."""
    return isinstance(end, Failed) and error_class(end.status) is ErrorClass.PEER_LOST
