"""The protocol of one process: a ``Member``, which every rank runs, and at position 0 also a ``Leader``.

``step`` is the whole interface of the protocol: one event in, effects out.
"""

from collections.abc import Callable
from typing import Final

from . import events as e
from . import messages as m
from .config import JobConfig
from .effects import Effect, Note
from .ids import Position, Replica
from .leader import Leader
from .member import HEARD, Member
from .plan import NO_STATE
from .proximity import Place
from .record import Held
from .save_turns import SaveLimits
from .shrink import ShrunkLayout

MEMBER_TIMERS: Final = ("chunk", "range", "checksums")  # all others are the leader's
_TOLD_TO_ALL: Final = (e.Started, e.Sketched, e.SelfTested, e.Reading)  # although only a leader needs them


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
        elif type(event) is e.BucketReady:  # these come in every round, and ``match`` is slower
            self.member.bucket_ready(event.round, event.bucket, now, out, event.finite)
        elif type(event) is e.TimerFired:
            self._timer(event, now, out)
        elif type(event) is e.Measured:
            self.member.measured(event.round, event.scalars, out, event.spoilt)
        elif type(event) is e.Applied:
            self.member.applied(event.round, out)
        else:
            self._to_member(event, now, out)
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
        if name in MEMBER_TIMERS:
            return self.member.awaits(name, tag)
        return self.leader is not None and self.leader.awaits(name, tag)

    def _talk(self, leader: Leader, now: float, out: list[Effect]) -> None:
        """Deliver messages between the leader and the member at position 0 until both queues are empty."""
        member = self.member
        while member.up or leader.down:
            if member.up:
                message = member.up.pop(0)
                _UP[type(message)](leader, message, out)
            else:
                member.command((member.me.replica, 0), leader.down.pop(0), now, out)

    def _timer(self, event: e.TimerFired, now: float, out: list[Effect]) -> None:
        if event.name in MEMBER_TIMERS:
            self.member.timer(event.name, event.tag, now, out)
        else:
            assert self.leader is not None, f"timer {event.name} belongs to a leader"
            self.leader.timer(event.name, event.tag, out)

    def _to_member(self, event: e.Event, now: float, out: list[Effect]) -> None:
        member, leader = self.member, self.leader
        match event:
            case e.Summed():
                member.summed(event.round, event.whole, event.report, out)
            case e.Computed():
                member.computed(event.step, event.samples, event.seconds, event.waited_s, out)
            case e.Sent():
                count = event.count
                member.each_ring(lambda ring: ring.sent(count, now, out), event.round, out)
            case e.Checksummed():
                member.checksummed(event.lineage, event.sums, event.names, out)
            case e.Recomputed():
                member.recomputed(event.lineage, event.sums, out)
            case e.Warm():
                member.warm(out)
            case e.Withdrawn():
                member.withdrawn(event.round, out)
            case e.Transient():
                peer, reason = event.peer, event.reason
                member.each_ring(lambda ring: ring.transient(peer, reason, now, out), event.round, out)
                member.link_failed(peer, out)
            case e.Reconnected():
                peer = event.peer
                member.each_ring(lambda ring: ring.reconnected(peer, now, out), None, out)
                member.tell_again(peer, out)
            case e.RangesLost():
                member.ask_again(event.peer, out)
            case e.PeerLost():
                member.peer_lost(event.peer, event.incarnation, event.reason, now, out)
            case e.LocalError():
                member.local_error(event.report, out)
            case e.Restored():
                member.restored(event.lineage, event.ok, event.reason, out)
            case e.TrainingStopped():
                member.stopped(out, event.is_break)
            case e.Saved():
                if leader is not None and event.ok:
                    leader.saving.seconds = event.seconds
                member.saved(event.name, event.ok, event.reason, out)
            case e.Pause():
                member.over |= event.final
                if leader is not None:
                    leader.session.done |= event.final
                    leader.pause(event.paused, out)
            case _:
                assert leader is not None or isinstance(event, _TOLD_TO_ALL), f"only leaders get {event}"
                if leader is not None:
                    _to_leader(leader, event, out)


def _to_leader(leader: Leader, event: e.Event, out: list[Effect]) -> None:
    match event:
        case e.Watched():
            leader.watched(event.change, out)
        case e.StoreAnswer():
            leader.answered(event.call, event.answer, out)
        case e.UpdateKnown():
            leader.update_known(event.plan, event.settings, out)
        case e.StepTimed():
            leader.step_times = leader.step_times.add(event.seconds)
        case e.BucketsOrdered():
            leader.bucket_order = event.order
        case e.Started():
            leader.session.start(event.until, out)
        case e.Sketched():
            leader.sketched(event.result, event.tried, out)
        case e.SelfTested():
            leader.admission.self_tested(event.standard)
        case e.Reading():
            leader.reading(event.readers, event.awaited, out)
        case e.Leave():
            leader.leave(out)
        case e.Grow():
            leader.grow(out)
        case e.Notice():
            leader.notice(out)
        case e.Stalled():
            leader.stalled(event.is_cut, out)
        case e.CheckpointsFound():
            leader.checkpoints_found(event.checkpoints, out)
        case _:
            assert isinstance(event, e.Confirmed), f"{event} is no event of the protocol"
            leader.confirm(out)


_UP: Final[dict[type[m.Message], Callable[..., None]]] = {
    m.Vote: Leader.vote,
    m.Late: Leader.late,
    m.UpdateSettings: Leader.update_heard,
    m.Sealed: Leader.sealed,
    m.Fetched: Leader.fetched,
    m.Done: lambda leader, message, out: leader.done(message.order, message.failure, out, message.stalled),
    m.Stopped: lambda leader, message, out: leader.stopped(out, message.is_break),
    m.Prepared: lambda leader, message, out: leader.prepared(out),
    m.Remark: lambda leader, message, out: out.append(Note(message.what, message.round, message.reason)),
}
