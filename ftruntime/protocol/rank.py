"""The protocol of one process: a ``Member``, which every rank runs, and at position 0 also a ``Leader``.

``step`` is the whole interface of the protocol: one event in, effects out.
"""

from collections.abc import Callable
from typing import Final

from . import events as e
from . import messages as m
from .config import JobConfig
from .effects import Effect
from .ids import Position, Replica
from .leader import Leader
from .member import HEARD, Member
from .plan import NO_STATE
from .proximity import Place
from .record import Held
from .save_turns import SaveLimits
from .shrink import ShrunkLayout

LEADER_TIMERS = frozenset(
    {
        "store",
        "renew",
        "poll",
        "close",
        "grace",
        "rest",
        "round",
        "late",
        "silent",
        "answers",
        "order",
        "roll",
        "recheck",
        "stalled",
        "linger",
        "save",
        "alone",
        "tap",
        "turn",
    }
)


class Rank:
    """Runs the protocol at one rank: ``step`` takes an event and returns the effects to carry out.

    nonce, attempt:  a unique name for this start, and the number of earlier starts (``session.Session``)
    layout:          which GPUs the replica lacks, if any. Like the two above, only the leader uses it
    description:     the process's settings, which the leader puts into its records (``description.py``)
    stateless:       the replica does not hold the job's initial state, and must fetch or restore even that
    place:           where the replica lies in the network (``proximity.py``)
    limits:          what the driver knows about its storage
    """

    __slots__ = ("leader", "member")

    def __init__(
        self,
        config: JobConfig,
        replica: Replica,
        position: Position,
        nonce: str = "",
        attempt: int = 0,
        layout: ShrunkLayout | None = None,
        description: bytes = b"",
        stateless: bool = False,
        place: Place = (),
        limits: SaveLimits | None = None,
    ) -> None:
        self.member = Member(config, replica, position)
        self.leader = Leader(config, replica, nonce, attempt, layout, limits) if position == 0 else None
        if stateless:
            self.member.lineage = NO_STATE
        if self.leader is not None:
            self.leader.session.description = description
            self.leader.place = place
            self.leader.held = Held(self.member.step, self.member.lineage, self.leader.held.ledger)

    def step(self, event: e.Event, now: float) -> list[Effect]:
        """Take in ``event`` at time ``now`` (seconds, any origin) and return what to do, in order."""
        out: list[Effect] = []
        if type(event) is e.Received:
            message = event.message
            HEARD[type(message)](self.member, event.source, message, now, out)
        else:
            _EVENTS[type(event)](self, event, now, out)
        if self.leader is not None:
            self._talk(self.leader, now, out)
        return out

    def chunk(self, source: Replica, message: m.Chunk, now: float) -> list[Effect]:
        """Handle a received chunk as ``step`` would, but a third faster. It is by far the most frequent
        message, which matters to a driver of many ranks."""
        out: list[Effect] = []
        self.member.chunk(source, message, now, out)
        if self.leader is not None:
            self._talk(self.leader, now, out)
        return out

    def awaits(self, name: str, tag: int) -> bool:
        """Whether a timer is still relevant. Firing an obsolete one is harmless."""
        if name in LEADER_TIMERS:
            return self.leader is not None and self.leader.awaits(name, tag)
        return self.member.awaits(name, tag)

    def _talk(self, leader: Leader, now: float, out: list[Effect]) -> None:
        """Deliver messages between the leader and the member at position 0 until both queues are empty."""
        member = self.member
        while member.up or leader.down:
            if member.up:
                message = member.up.pop(0)
                _UP[type(message)](leader, message, out)
            else:
                member.command((member.me.replica, 0), leader.down.pop(0), now, out)

    # -- events --------------------------------------------------------------------------------

    def _started(self, event: e.Started, now: float, out: list[Effect]) -> None:
        if self.leader is not None:
            self.leader.started(event.until, out)

    def _timer(self, event: e.TimerFired, now: float, out: list[Effect]) -> None:
        if event.name in LEADER_TIMERS:
            assert self.leader is not None, f"timer {event.name} belongs to a leader"
            self.leader.timer(event.name, event.tag, out)
        else:
            self.member.timer(event.name, event.tag, now, out)

    def _bucket_ready(self, event: e.BucketReady, now: float, out: list[Effect]) -> None:
        self.member.bucket_ready(event.round, event.bucket, now, out, event.finite)

    def _withdrawn(self, event: e.Withdrawn, now: float, out: list[Effect]) -> None:
        self.member.withdrawn(event.round, out)

    def _computed(self, event: e.Computed, now: float, out: list[Effect]) -> None:
        self.member.computed(event.step, event.samples, event.seconds, event.waited_s, out)

    def _buckets_ordered(self, event: e.BucketsOrdered, now: float, out: list[Effect]) -> None:
        assert self.leader is not None, "only leaders publish an order"
        self.leader.bucket_order = event.order

    def _step_timed(self, event: e.StepTimed, now: float, out: list[Effect]) -> None:
        assert self.leader is not None, "only leaders publish their step time"
        self.leader.step_times = self.leader.step_times.add(event.seconds)

    def _summed(self, event: e.Summed, now: float, out: list[Effect]) -> None:
        self.member.summed(event.round, event.whole, event.report, out)

    def _sent(self, event: e.Sent, now: float, out: list[Effect]) -> None:
        self.member.each_ring(lambda ring: ring.sent(event.count, now, out), event.round, out)

    def _transient(self, event: e.Transient, now: float, out: list[Effect]) -> None:
        self.member.each_ring(
            lambda ring: ring.transient(event.peer, event.reason, now, out), event.round, out
        )
        self.member.link_failed(event.peer, out)

    def _reconnected(self, event: e.Reconnected, now: float, out: list[Effect]) -> None:
        self.member.each_ring(lambda ring: ring.reconnected(event.peer, now, out), None, out)
        self.member.tell_again(event.peer, out)

    def _ranges_lost(self, event: e.RangesLost, now: float, out: list[Effect]) -> None:
        self.member.ask_again(event.peer, out)

    def _peer_lost(self, event: e.PeerLost, now: float, out: list[Effect]) -> None:
        self.member.peer_lost(event.peer, event.incarnation, event.reason, now, out)

    def _local_error(self, event: e.LocalError, now: float, out: list[Effect]) -> None:
        self.member.local_error(event.report, out)

    def _applied(self, event: e.Applied, now: float, out: list[Effect]) -> None:
        self.member.applied(event.round, out)

    def _measured(self, event: e.Measured, now: float, out: list[Effect]) -> None:
        self.member.measured(event.round, event.scalars, out, event.spoilt)

    def _checksummed(self, event: e.Checksummed, now: float, out: list[Effect]) -> None:
        self.member.checksummed(event.lineage, event.sums, event.names, out)

    def _update_known(self, event: e.UpdateKnown, now: float, out: list[Effect]) -> None:
        assert self.leader is not None, "only leaders compare updates"
        self.leader.update_known(event.plan, event.settings, out)

    def _recomputed(self, event: e.Recomputed, now: float, out: list[Effect]) -> None:
        self.member.recomputed(event.lineage, event.sums, out)

    def _sketched(self, event: e.Sketched, now: float, out: list[Effect]) -> None:
        if self.leader is not None:
            self.leader.sketched(event.result, event.tried, out)

    def _self_tested(self, event: e.SelfTested, now: float, out: list[Effect]) -> None:
        if self.leader is not None:
            self.leader.admission.self_tested(event.standard)

    def _restored(self, event: e.Restored, now: float, out: list[Effect]) -> None:
        self.member.restored(event.lineage, event.ok, event.reason, out)

    def _warm(self, event: e.Warm, now: float, out: list[Effect]) -> None:
        self.member.warm(out)

    def _saved(self, event: e.Saved, now: float, out: list[Effect]) -> None:
        if self.leader is not None and event.ok:
            self.leader.saving.seconds = event.seconds
        self.member.saved(event.name, event.ok, event.reason, out)

    def _store_answer(self, event: e.StoreAnswer, now: float, out: list[Effect]) -> None:
        assert self.leader is not None, "only leaders talk to the store"
        self.leader.answered(event.call, event.answer, out)

    def _watched(self, event: e.Watched, now: float, out: list[Effect]) -> None:
        assert self.leader is not None, "only leaders watch the store"
        self.leader.watched(event.change, out)

    def _leave(self, event: e.Leave, now: float, out: list[Effect]) -> None:
        assert self.leader is not None, "the operator speaks to leaders"
        self.leader.leave(out)

    def _grow(self, event: e.Grow, now: float, out: list[Effect]) -> None:
        assert self.leader is not None, "the launcher speaks to leaders"
        self.leader.grow(out)

    def _pause(self, event: e.Pause, now: float, out: list[Effect]) -> None:
        self.member.over |= event.final
        if self.leader is not None:
            self.leader.session.done |= event.final
            self.leader.pause(event.paused, out)

    def _reading(self, event: e.Reading, now: float, out: list[Effect]) -> None:
        if self.leader is not None:
            self.leader.reading(event.readers, event.awaited, out)

    def _noticed(self, event: e.Notice, now: float, out: list[Effect]) -> None:
        assert self.leader is not None, "a notice is for leaders"
        self.leader.notice(out)

    def _stopped(self, event: e.TrainingStopped, now: float, out: list[Effect]) -> None:
        self.member.stopped(out, event.is_break)

    def _stalled(self, event: e.Stalled, now: float, out: list[Effect]) -> None:
        assert self.leader is not None, "only leaders decide on saves"
        self.leader.stalled(event.is_cut, out)

    def _checkpoints_found(self, event: e.CheckpointsFound, now: float, out: list[Effect]) -> None:
        assert self.leader is not None, "only leaders look for checkpoints"
        self.leader.checkpoints_found(event.checkpoints, out)

    def _confirmed(self, event: e.Confirmed, now: float, out: list[Effect]) -> None:
        assert self.leader is not None, "the operator speaks to leaders"
        self.leader.confirm(out)


_EVENTS: Final[dict[type[e.Event], Callable[..., None]]] = {
    e.Started: Rank._started,
    e.TimerFired: Rank._timer,
    e.BucketReady: Rank._bucket_ready,
    e.Withdrawn: Rank._withdrawn,
    e.Computed: Rank._computed,
    e.BucketsOrdered: Rank._buckets_ordered,
    e.StepTimed: Rank._step_timed,
    e.Summed: Rank._summed,
    e.Sent: Rank._sent,
    e.Transient: Rank._transient,
    e.Reconnected: Rank._reconnected,
    e.RangesLost: Rank._ranges_lost,
    e.PeerLost: Rank._peer_lost,
    e.LocalError: Rank._local_error,
    e.Applied: Rank._applied,
    e.Measured: Rank._measured,
    e.Checksummed: Rank._checksummed,
    e.UpdateKnown: Rank._update_known,
    e.Recomputed: Rank._recomputed,
    e.SelfTested: Rank._self_tested,
    e.Sketched: Rank._sketched,
    e.Restored: Rank._restored,
    e.Warm: Rank._warm,
    e.Saved: Rank._saved,
    e.StoreAnswer: Rank._store_answer,
    e.Watched: Rank._watched,
    e.Leave: Rank._leave,
    e.Grow: Rank._grow,
    e.Pause: Rank._pause,
    e.Reading: Rank._reading,
    e.Notice: Rank._noticed,
    e.TrainingStopped: Rank._stopped,
    e.Stalled: Rank._stalled,
    e.CheckpointsFound: Rank._checkpoints_found,
    e.Confirmed: Rank._confirmed,
}
_UP: Final[dict[type[m.Message], Callable[..., None]]] = {
    m.Vote: Leader.vote,
    m.Late: Leader.late,
    m.UpdateSettings: Leader.update_heard,
    m.Sealed: Leader.sealed,
    m.Fetched: Leader.fetched,
    m.Done: lambda leader, message, out: leader.done(message.order, message.failure, out, message.stalled),
    m.Stopped: lambda leader, message, out: leader.stopped(out, message.is_break),
    m.Prepared: lambda leader, message, out: leader.prepared(out),
    m.Remark: lambda leader, message, out: leader.remark(message, out),
}
