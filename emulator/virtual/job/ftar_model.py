"""Models FTAR as GPUs run it: an all-reduce beside the protocol, which reports each round once (``Summed``).

Like ``ftruntime/ftar/communicator.py``, it drives a ``Ring`` of its own, runs one round at a time, and leaves
a round for good when it finishes, fails or is given up. It does no I/O, so the emulator and the model checker
share it, and carry out its effects like those of the protocol's ring.
"""

from typing import Any, Final

from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol import messages as m
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.congestion import Tier, Window, fresh_window
from ftruntime.protocol.errors import ErrorClass, ErrorReport
from ftruntime.protocol.geometry import geometry
from ftruntime.protocol.ids import MemberId, Replica, Round
from ftruntime.protocol.member import MAX_EARLY
from ftruntime.protocol.rank import Rank
from ftruntime.protocol.ring import Ring, RingState
from ftruntime.protocol.task import Part, Task

GIVE_UP: Final = "give up"  # the timer by which the all-reduce notices an ``Abort``; drivers set it
GIVEN_UP: Final = ErrorReport(ErrorClass.TRANSIENT, "the round was given up")
RING_MESSAGES: Final = frozenset({m.Join, m.Chunk, m.Ack, m.Probe, m.Waiting})


class FtarModel:
    """The all-reduce of one rank. A driver calls ``step`` in place of ``Rank.step``.

    rings:   the round that runs, and then those that wait for it
    window:  the last right neighbour, and the congestion window to it
    """

    __slots__ = ("_begun", "_config", "_early", "rings", "window")

    def __init__(self, config: JobConfig) -> None:
        self._config = config
        self._begun: Round = 0
        self._early: tuple[tuple[Round, Any], ...] = ()  # events of rounds that have not begun here
        self.rings: dict[Round, Ring] = {}
        self.window: tuple[MemberId, Window] | None = None

    def step(self, rank: Rank, event: Any, now: float) -> list[f.Effect]:
        """Give ``event`` to the all-reduce, to ``rank`` or to both, and return their effects in order."""
        out: list[f.Effect] = []
        kind = type(event)
        if kind is e.Received and type(event.message) in RING_MESSAGES:
            self._to_ring(event.message.round, event, now, out)
        elif kind is e.TimerFired and event.name == "chunk":
            self._to_ring(event.tag, event, now, out)
        elif kind is e.TimerFired and event.name == GIVE_UP:
            if event.tag in self.rings:
                self._end(rank, self.rings[event.tag], GIVEN_UP, now, out)
        else:
            if kind is e.BucketReady or kind is e.Sent or kind is e.Transient:
                self._to_ring(event.round, event, now, out)
            elif kind is e.PeerLost or kind is e.Reconnected:
                for round in self.rings:
                    self._to_ring(round, event, now, out)
            self._to_rank(rank, event, now, out)
        self._advance(rank, now, out)
        return out

    def chunk(self, rank: Rank, source: Replica, message: m.Chunk, now: float) -> list[f.Effect]:
        """Handle a received chunk as ``step`` would, but faster."""
        out: list[f.Effect] = []
        ring = self.rings.get(message.round)
        if ring is not None and ring.is_left(source, message.round, message.incarnation):
            ring.chunk(message.seq, message.push, now, out)
            if ring.consumed == ring.total or ring.failure is not None:
                self._advance(rank, now, out)
        return out

    def _to_rank(self, rank: Rank, event: e.Event, now: float, out: list[f.Effect]) -> None:
        for effect in rank.step(event, now):
            out.append(effect)
            if type(effect) is f.Launch or (type(effect) is f.Hold and effect.task.part is Part.ZEROS):
                self.rings[effect.plan.round] = self._ring(rank, effect.plan.round, effect.task)
            elif type(effect) is f.Drop:
                self.rings.pop(effect.round, None)

    def _ring(self, rank: Rank, round: Round, task: Task) -> Ring:
        assert task.left is not None and task.right is not None
        ftar = self._config.ftar
        window = fresh_window(Tier[ftar.tier.upper()], ftar.slots)
        if self.window is not None and self.window[0] == task.right:
            window = self.window[1]
        return Ring(
            geometry(ftar.buckets, task.members, ftar.chunk_bytes, ftar.slots),
            rank.member.me,
            task.left,
            task.right,
            position=rank.member.position,
            round=round,
            window=window,
            contributing=task.part is Part.CONTRIBUTE,
            chunk_timeout=self._config.timeouts.chunk + task.patience_s,
            max_retries=ftar.retries,
        )

    def _to_ring(self, round: Round, event: Any, now: float, out: list[f.Effect]) -> None:
        ring, kind = self.rings.get(round), type(event)
        if round > self._begun:
            self._keep_early(round, event, out)
        elif ring is None:
            return
        elif kind is e.Received:
            ring.handle(event.source[0], event.message, now, out)
        elif kind is e.BucketReady:
            ring.bucket_ready(event.bucket, now, out)
        elif kind is e.TimerFired:
            ring.timer(now, out)
        elif kind is e.Sent:
            ring.sent(event.count, now, out)
        elif kind is e.Transient:
            ring.transient(event.peer, event.reason, now, out)
        elif kind is e.Reconnected:
            ring.reconnected(event.peer, now, out)
        else:
            ring.peer_lost(event.peer, event.incarnation, event.reason, now, out)

    def _keep_early(self, round: Round, event: Any, out: list[f.Effect]) -> None:
        """Keep ``event`` until its round begins. A neighbour that probes from there is told whom this rank
        waits for in the running round, or it would accuse this rank."""
        is_message = type(event) is e.Received
        if not is_message or len(self._early) < MAX_EARLY:
            self._early += ((round, event),)
        running = self.rings.get(self._begun)
        if is_message and type(event.message) is m.Probe and running is not None:
            out.append(f.Send(event.source, m.Waiting(round, running.me.incarnation, running.culprit)))

    def _advance(self, rank: Rank, now: float, out: list[f.Effect]) -> None:
        """Report the running round if it has ended, and begin the next."""
        while self.rings:
            ring = next(iter(self.rings.values()))
            if ring.state is RingState.IDLE:
                self._begin(ring, now, out)
            if ring.failure is None and not ring.finished:
                return
            self._end(rank, ring, ring.failure, now, out)

    def _begin(self, ring: Ring, now: float, out: list[f.Effect]) -> None:
        self._begun = ring.round
        ring.start(now, out)
        if not ring.contributing:
            for bucket in range(len(self._config.ftar.buckets)):
                ring.bucket_ready(bucket, now, out)
        early, self._early = self._early, ()
        for round, event in early:
            self._to_ring(round, event, now, out)

    def _end(
        self, rank: Rank, ring: Ring, failure: ErrorReport | None, now: float, out: list[f.Effect]
    ) -> None:
        del self.rings[ring.round]
        if failure is None:
            self.window = (ring.right, ring.window)
        self._to_rank(rank, e.Summed(ring.round, ring.complete, failure), now, out)
