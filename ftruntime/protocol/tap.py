"""The tap: a member of the ring forwards finished chunks to learners outside it (design 3.5).

The sender (*source*) reads from the buffer of summed gradients that the ring fills anyway, and the ring never
waits for a receiver (*sink*). A slow learner is served for ``served_rounds`` more rounds, and then told that
the rest will not come. A dead one is forgotten.

    the source's view of a learner   leaves to
    -------------------------------  ----------------------------------------------------
    CLOSED  has not asked yet        OPEN (TapAck with count 0), ENDED
    OPEN    gets finished chunks,    ENDED (the buffer is reused before all are posted)
            ``window`` unacknowledged
    ENDED   told with TapEnd         - (asking again is answered with TapEnd again)
    (lost)  forgotten, also if it    - (asking is answered with TapEnd)
            asks anew after a post

    the sink       leaves to
    -------------  -----------------------------------------------------------------------
    RECEIVING      COMPLETE (the last chunk), BROKEN (gap, TapEnd, source lost)
    COMPLETE       - (whatever becomes of the source)
    BROKEN         - (the round's held gradient is useless: design 3.5, a gap means a newer snapshot)
"""

from typing import Any

from .effects import Effect, PostTap, Send, StoreTap
from .ids import Incarnation, MemberId, Position, Replica, Round
from .messages import Tap, TapAck, TapEnd


class _Learner:
    def __init__(self, member: MemberId) -> None:
        self.member = member
        self.opened = False
        self.posted = 0  # chunks below are with the learner or on their way
        self.acked = 0  # chunks below are stored by it


class TapSource:
    """Forwards a round's ``total`` chunks of summed gradients to catching-up ranks, as each is finished.

    window: chunks that may be unacknowledged at one learner
    """

    def __init__(
        self,
        round: Round,
        incarnation: Incarnation,
        learners: tuple[MemberId, ...],
        position: Position,
        *,
        window: int,
        total: int,
    ) -> None:
        assert window > 0 and total >= 0
        self.round = round
        self._incarnation, self._position = incarnation, position
        self._window, self._total = window, total
        self._learners = {member: _Learner(member) for member in learners}
        self._lost: tuple[MemberId, ...] = ()
        self._finished = 0
        self._ended = False

    @property
    def drained(self) -> bool:
        """Whether every chunk was posted to every learner."""
        return all(learner.posted == self._total for learner in self._learners.values())

    def image(self) -> tuple[object, ...]:
        """Return a snapshot of the forwarding progress, which ``become`` can restore at another position."""
        learners = tuple((x.member, x.opened, x.posted, x.acked) for x in self._learners.values())
        return self._finished, self._ended, self._lost, learners

    def become(self, image: tuple[Any, ...]) -> None:
        """Restore the forwarding progress from the snapshot ``image``, but keep this rank's position."""
        self._finished, self._ended, self._lost, learners = image
        for member in self._lost:
            self._learners.pop(member, None)
        for member, opened, posted, acked in learners:
            learner = self._learners[member]
            learner.opened, learner.posted, learner.acked = opened, posted, acked

    def finished(self, count: int, out: list[Effect]) -> None:
        """Forward the first ``count`` chunks, whose sums are now in the reduced buffer, to the learners."""
        assert self._finished <= count <= self._total and not self._ended
        self._finished = count
        for learner in self._learners.values():
            self._post(learner, out)

    def ack(self, message: TapAck, out: list[Effect]) -> None:
        """Send a learner more chunks after its ack, which opens the tap or makes room in its window."""
        member = MemberId(message.replica, message.incarnation)
        learner = self._learners.get(member)
        if member in self._lost and message.round == self.round and message.count == 0:
            # The learner is alive, but its connection was reset before it asked. End its wait.
            self._tell_end(_Learner(member), out)
        if learner is None or message.round != self.round or message.count > learner.posted:
            return
        learner.opened = True
        learner.acked = max(learner.acked, message.count)
        if not self._ended:
            self._post(learner, out)
        elif message.count == 0:
            self._tell_end(learner, out)

    def has_posted_to(self, member: MemberId) -> bool:
        return member in self._learners and self._learners[member].posted > 0

    def learner_lost(self, replica: Replica, incarnation: Incarnation) -> None:
        """Stop serving a learner, but remember it so that a later request gets a TapEnd."""
        if self._learners.pop(MemberId(replica, incarnation), None) is not None:
            self._lost = (*self._lost, MemberId(replica, incarnation))

    def end(self, out: list[Effect]) -> None:
        """End the tap, because the reduced buffer is about to be reused, and tell the learners.

        Learners to which every chunk was posted need no TapEnd.
        """
        if self._ended:
            return
        self._ended = True
        for learner in self._learners.values():
            self._tell_end(learner, out)

    def _post(self, learner: _Learner, out: list[Effect]) -> None:
        if not learner.opened:
            return
        to = (learner.member.replica, self._position)
        while learner.posted < min(self._finished, learner.acked + self._window):
            out.append(PostTap(to, self.round, learner.posted))
            learner.posted += 1

    def _tell_end(self, learner: _Learner, out: list[Effect]) -> None:
        if learner.posted < self._total:
            to = (learner.member.replica, self._position)
            out.append(Send(to, TapEnd(self.round, self._incarnation)))


class TapSink:
    """Receives the ``total`` summed chunks of one round at a learner.

    window: the source's window; the sink acknowledges twice in a window
    """

    def __init__(
        self,
        round: Round,
        source: MemberId,
        me: MemberId,
        position: Position,
        *,
        total: int,
        window: int,
    ) -> None:
        assert window > 0 and total >= 0
        self.round = round
        self.broken: str | None = None  # why the round cannot be held, or None
        self.lost = False  # it is broken because the source cannot be reached
        self._source, self._me, self._position = source, me, position
        self._total, self._window = total, window
        self._stored = 0

    @property
    def complete(self) -> bool:
        """Whether every chunk of the round is stored."""
        return self._stored == self._total

    def start(self, out: list[Effect]) -> None:
        """Ask the sender to start forwarding summed chunks, including those that it has already finished."""
        if not self.complete:
            self._ack(out)

    def ask_again(self, source: Replica, out: list[Effect]) -> None:
        """Repeat the first request after a connection to or from ``source`` was replaced. A source that has
        posted chunks then ends the tap. They may be lost, and copies could overwrite sums that are in use."""
        if source == self._source.replica and not self._settled():
            out.append(
                Send((source, self._position), TapAck(self.round, self._me.replica, self._me.incarnation, 0))
            )

    def chunk(self, source: Replica, message: Tap, out: list[Effect]) -> None:
        """A finished chunk arrived from ``source``: store it if it is the next one."""
        if self._settled() or not self._mine(source, message) or message.index < self._stored:
            return
        if message.index > self._stored:
            self._break(f"chunk {message.index} came where {self._stored} was next")
            return
        out.append(StoreTap(self.round, message.index))
        self._stored += 1
        if self.complete or self._stored % max(1, self._window // 2) == 0:
            self._ack(out)

    def end(self, source: Replica, message: TapEnd) -> None:
        """Mark the round as failed, because the sender reports that the missing chunks will not come."""
        if not self._settled() and self._mine(source, message):
            self._break("the source ended the tap")

    def source_lost(self, replica: Replica, incarnation: Incarnation) -> None:
        """Mark the round as failed if chunks are missing and the lost replica was forwarding them."""
        if not self._settled() and self._source == MemberId(replica, incarnation):
            self.lost = True
            self._break("the source was lost")

    def _settled(self) -> bool:
        return self.complete or self.broken is not None

    def _mine(self, source: Replica, message: Tap | TapEnd) -> bool:
        sender = MemberId(source, message.incarnation)
        return sender == self._source and message.round == self.round

    def _break(self, why: str) -> None:
        self.broken = f"round {self.round} from {self._source}: {why} ({self._stored} of {self._total})"

    def _ack(self, out: list[Effect]) -> None:
        ack = TapAck(self.round, self._me.replica, self._me.incarnation, self._stored)
        out.append(Send((self._source.replica, self._position), ack))
