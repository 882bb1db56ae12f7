"""FTAR's control plane at one rank for one round: a state machine over a few integers (design 3.4).

    state      meaning                                   leaves to  when
    ---------  ----------------------------------------  ---------  -----------------------------------------
    IDLE       not started                               JOINING    start: Join goes to the left neighbour
                                                         RUNNING    start, where no message is needed at all
    JOINING    no credits: right has not joined          RUNNING    the right neighbour's Join of this round
    RUNNING    chunks move                               COMPLETE   every chunk taken and every bucket ready
    COMPLETE   all sums here; right's acks missing       FINISHED   the right neighbour has acked every chunk
    FINISHED   what a yes vote needs                     -
    SEALED     sealed while incomplete: takes nothing    -
               and acknowledges nothing any more

``seal`` moves JOINING and RUNNING to SEALED. A COMPLETE ring keeps its state when sealed: it can still
finish, but acknowledges nothing more to the left neighbour. Timeouts (``ring_timeouts``) are a separate state
machine: a late or failed ring is still in one of these states and still processes what arrives.

Slots and credits are in ``ring_flow``, numbers and bytes in ``geometry``. Every input takes the time ``now``
(seconds) and appends to ``out`` what it wants done; inputs that may be stale return False when ignored.
"""

from __future__ import annotations

import enum
from typing import Any, Final, TypeAlias

from .congestion import Window
from .effects import Effect, Post, Reconnect, Send
from .errors import ProtocolError
from .geometry import Geometry
from .ids import Incarnation, MemberId, Position, Replica, Round
from .messages import Ack, Chunk, Join, Probe, Waiting
from .ring_timeouts import RingTimeouts, WaitEvent

RingMessage: TypeAlias = Join | Chunk | Ack | Probe | Waiting


class RingState(enum.IntEnum):
    IDLE = enum.auto()
    JOINING = enum.auto()
    RUNNING = enum.auto()
    COMPLETE = enum.auto()
    FINISHED = enum.auto()
    SEALED = enum.auto()


class Cause(enum.IntEnum):
    START = enum.auto()
    START_ALONE = enum.auto()
    JOINED = enum.auto()
    ALL_TAKEN = enum.auto()
    ALL_ACKED = enum.auto()
    SEAL = enum.auto()


TRANSITIONS: Final = {
    (RingState.IDLE, Cause.START): RingState.JOINING,
    (RingState.IDLE, Cause.START_ALONE): RingState.RUNNING,
    (RingState.JOINING, Cause.JOINED): RingState.RUNNING,
    (RingState.JOINING, Cause.SEAL): RingState.SEALED,
    (RingState.RUNNING, Cause.ALL_TAKEN): RingState.COMPLETE,
    (RingState.RUNNING, Cause.SEAL): RingState.SEALED,
    (RingState.COMPLETE, Cause.ALL_ACKED): RingState.FINISHED,
}


RING_SLOTS: Final = ("_max_retries", "_retries_left", "_retries_right", "state")


class Ring(RingTimeouts):
    """One rank's part in the all-reduce of one round. ``copy.copy`` makes an independent copy.

    geometry:       the chunks of the round, shared between ranks
    me, left, right: this member and its neighbours in the plan's ring order
    position:       the position that this rank and its neighbours have in their replicas
    window:         the initial congestion window; the next round starts with the final ``ring.window``
    contributing:   False for a catcher in zeros mode: its share is zeros, and it withholds its last ack
    chunk_timeout:  seconds without progress after which a neighbour is probed, and then accused
    max_retries:    the most reconnections per neighbour in a round

    With one member or no buckets, the ring emits no message and no Post: the local gradient is the sum.
    """

    __slots__ = RING_SLOTS

    def __init__(
        self,
        geometry: Geometry,
        me: MemberId,
        left: MemberId,
        right: MemberId,
        *,
        position: Position,
        round: Round,
        window: Window,
        contributing: bool,
        chunk_timeout: float,
        max_retries: int,
    ) -> None:
        super().__init__(geometry, me, left, right, position, round, window, contributing, chunk_timeout)
        self._max_retries = max_retries
        self._retries_left = self._retries_right = 0
        self.state = RingState.IDLE

    @property
    def finished(self) -> bool:
        """Whether this rank has all sums and its right neighbour has every chunk. A yes vote requires both
        (design 3.3)."""
        return self.state is RingState.FINISHED

    def image(self) -> tuple[object, ...]:
        """Return a snapshot of this ring's state, without its position. Rings with equal snapshots behave
        alike. The fields are listed by hand for speed, as this runs several times per rank and round."""
        return (
            self._ack_at, self._ack_every, self._asked, self._chunk_timeout, self._credit_end,
            self._culprit, self._fill_piece, self._forward_end, self._heard_left, self._highest,
            self._late_at, self._left_asks, self._mark, self._max_retries, self._wait_state, self._own_end,
            self._own_first, self._per_step, self._push_at, self._relays, self._retries_left,
            self._retries_right, self._right_asks, self._slot_end, self._take_piece, self.acked,
            self.acknowledged, self.consumed, self.contributing, self.failure, self.filled, self.freed,
            self.geometry, self.joined, self.left, self.left_up, self.me, self.posted, self.progress_at,
            self.ready, self.received, self.right, self.right_up, self.round, self.sealed, self.state,
            self.total, self.window,
        )  # fmt: skip

    def become(self, image: tuple[Any, ...]) -> None:
        """Restore this ring's state from the snapshot ``image``, but keep its own position."""
        (
            self._ack_at, self._ack_every, self._asked, self._chunk_timeout, self._credit_end,
            self._culprit, self._fill_piece, self._forward_end, self._heard_left, self._highest,
            self._late_at, self._left_asks, self._mark, self._max_retries, self._wait_state, self._own_end,
            self._own_first, self._per_step, self._push_at, self._relays, self._retries_left,
            self._retries_right, self._right_asks, self._slot_end, self._take_piece, self.acked,
            self.acknowledged, self.consumed, self.contributing, self.failure, self.filled, self.freed,
            self.geometry, self.joined, self.left, self.left_up, self.me, self.posted, self.progress_at,
            self.ready, self.received, self.right, self.right_up, self.round, self.sealed, self.state,
            self.total, self.window,
        ) = image  # fmt: skip

    # -- this rank ---------------------------------------------------------------------------

    def start(self, now: float, out: list[Effect]) -> None:
        """Join the ring: the left neighbour may use all receive slots from now on."""
        self.progress_at = now
        if self.total == 0:
            self._enter_state(Cause.START_ALONE)
            self._follow()
            return
        self._enter_state(Cause.START)
        out.append(Send(self._to_left, self._join()))
        self._arm(self._chunk_timeout, out)

    def bucket_ready(self, bucket: int, now: float, out: list[Effect]) -> None:
        """Begin to sum the local gradient of ``bucket``. Raises ProtocolError if it is out of order."""
        if self.state is RingState.SEALED:
            return
        if bucket != self.ready or bucket >= len(self.geometry.buckets):
            known = f"{self.ready} of {len(self.geometry.buckets)}"
            raise ProtocolError(f"bucket {bucket} is ready out of order, after {known}")
        self.ready = bucket + 1
        self.progress_at = now
        self._enter_fill_piece()
        self._pump(out)

    def sent(self, count: int, now: float, out: list[Effect]) -> None:
        """Free the send slots of the chunks below ``count``, whose transfers have ended."""
        if not self.geometry.needs_completions or count <= self.freed:
            return
        if count > max(self.posted, self._highest):
            raise ProtocolError(f"{count} chunks are sent, but only {self.posted} were posted")
        self.progress_at = now
        self.freed = count
        self.posted = max(self.posted, count)
        self._recredit()
        self._pump(out)

    def seal(self) -> bool:
        """Stop accepting and acknowledging chunks for good, and return whether all sums are here."""
        self.sealed = True
        if not self.complete and self.state is not RingState.SEALED:
            self._enter_state(Cause.SEAL)
        return self.complete

    # -- neighbours --------------------------------------------------------------------------

    def handle(self, source: Replica, message: RingMessage, now: float, out: list[Effect]) -> bool:
        """Pass a message to the method for its type. Returns False for a duplicate, or a stale message."""
        if isinstance(message, Chunk):
            known = self.is_left(source, message.round, message.incarnation)
            return known and self.chunk(message.seq, message.push, now, out)
        if isinstance(message, Ack):
            known = self.is_right(source, message.round, message.incarnation)
            return known and self.ack(message.count, now, out)
        if isinstance(message, Join):
            return self.join(message, now, out)
        if isinstance(message, Probe):
            return self.probe(source, message, now, out)
        assert isinstance(message, Waiting), f"{message} is not a message of the ring"
        return self.waiting(source, message, now, out)

    def join(self, message: Join, now: float, out: list[Effect]) -> bool:
        """Start sending once the right neighbour has joined. A repeated Join resends unacked chunks.

        With a single slot nothing can be resent: the slot is freed as soon as its transfer ends.
        """
        if not self.is_right(message.replica, message.round, message.incarnation):
            return False
        if self.geometry.needs_completions and message.received < self.freed:
            self._give_up(f"chunk {message.received} came to nothing, and a single slot keeps no copy")
            return True
        if not self.joined:
            self.joined = True
            self.progress_at = now
            if self.state is RingState.JOINING:
                self._enter_state(Cause.JOINED)
        self._rewind()
        self._pump(out)
        return True

    def chunk(self, seq: int, push: bool, now: float, out: list[Effect]) -> bool:
        """Receive chunk ``seq`` from the left neighbour. The caller has checked round and incarnation.

        Returns False if it is out of order or the ring is sealed. Raises ProtocolError past the last chunk.
        This is the hot path: 22 calls a rank and round in a ring of 12, for 98,304 ranks.
        """
        if seq != self.received or self.sealed:
            return self._unexpected_chunk(seq, now, out)
        self.received = after = seq + 1
        self.progress_at = now
        give = seq + self._per_step
        if (
            give != self.filled
            or seq >= self._forward_end
            or give >= self._slot_end
            or seq != self.consumed
            or give + 1 >= self._own_first
        ):
            return self._chunk_slowly(after, push, out)
        # What ``_give``, ``_took`` and ``_ack`` do, in the middle of a piece, where nothing else can move.
        self.consumed = after
        self.filled = give + 1
        if give == self.posted and give < self._credit_end:
            self.posted = give + 1
            out.append(Post(self.round, seq, give, True, give + 1 == self._credit_end))
        else:
            out.append(Post(self.round, seq, give, False, False))
        if push or after >= self._ack_at:
            self.acknowledged = after
            self._ack_at = after + self._ack_every
            out.append(Send(self._to_left, Ack(self.round, self.me.incarnation, after)))
        return True

    def _chunk_slowly(self, after: int, push: bool, out: list[Effect]) -> bool:
        if after > self.total:
            self.received = self.total  # the check stays off the hot path, so it comes late
            raise ProtocolError(f"chunk {after - 1} of a round that has {self.total}")
        if push:
            self._push_at = after
        self._pump(out)
        return True

    def _unexpected_chunk(self, seq: int, now: float, out: list[Effect]) -> bool:
        """Reject a chunk that is out of order, or that arrives after an abort. A duplicate is acknowledged
        again, and a gap in the sequence is treated as a link error."""
        if seq > self.received and not self.sealed and self.left_up:
            reason = f"sent chunk {seq} where {self.received} was due"
            self.transient(self.left.replica, reason, now, out)
        elif seq < self.received:
            self._ack(out)
        return False

    def ack(self, count: int, now: float, out: list[Effect]) -> bool:
        """Note that the right neighbour has consumed ``count`` chunks. Returns False if that was known.

        Raises ProtocolError if they were never sent.
        """
        news = count - self.acked
        if news <= 0:
            return False
        if count > self.posted:
            self._acked_before_rewind(count)
        self.progress_at = now
        self.acked = count
        self.freed = max(self.freed, count)
        if self.window.size < self.window.limit:
            self.window = self.window.acked(news)
        self._slot_end = self.freed + self.geometry.slots
        self._credit_end = count + self.window.size if self.joined and self.right_up else 0
        if self.filled != self.posted or self.received != self.consumed or self.filled >= self._own_first:
            self._pump(out)
        return True

    def _acked_before_rewind(self, count: int) -> None:
        if count > self._highest:
            raise ProtocolError(f"{count} chunks are acknowledged, but only {self.posted} were posted")
        self.posted = count

    # -- links -------------------------------------------------------------------------------

    def transient(self, peer: Replica, reason: str, now: float, out: list[Effect]) -> bool:
        """Reconnect to ``peer`` after a failed transfer, or give it up once the retries are used up.

        Returns False if ``peer`` is no neighbour, or a new connection to it is already being made.
        """
        left = peer == self.left.replica and self.left_up
        right = peer == self.right.replica and self.right_up
        if not (left or right):
            return False
        self.left_up &= not left
        self.right_up &= not right
        self._retries_left += left
        self._retries_right += right
        if right:
            self.window = self.window.halved()
            self._recredit()
        if max(left * self._retries_left, right * self._retries_right) <= self._max_retries:
            out.append(Reconnect(peer))
        else:
            self._lost(left, right, peer, f"failed after {self._max_retries} retries: {reason}")
        return True

    def reconnected(self, peer: Replica, now: float, out: list[Effect]) -> bool:
        """A fresh connection to ``peer`` is up: send again what may have been lost with the old one."""
        left = peer == self.left.replica and not self.left_up
        right = peer == self.right.replica and not self.right_up
        if left:
            self.left_up = True
            self._resume_left(out)
        if right:
            self.right_up = True
            self._rewind()
            self._pump(out)
        return left or right

    def _resume_left(self, out: list[Effect]) -> None:
        if self.consumed > 0:
            self._ack(out)
        if self.received < self.total and not self.sealed:
            out.append(Send(self._to_left, self._join()))

    def peer_lost(
        self, replica: Replica, incarnation: Incarnation, reason: str, now: float, out: list[Effect]
    ) -> bool:
        """Fail the round if a lost neighbour is still needed. Return whether the peer is a neighbour."""
        left = self.is_left(replica, self.round, incarnation)
        right = self.is_right(replica, self.round, incarnation)
        self.left_up &= not left
        self.right_up &= not right
        self._recredit()
        self._lost(left, right, replica, f"is lost: {reason}")
        return left or right

    def _lost(self, left: bool, right: bool, peer: Replica, reason: str) -> None:
        """Fail the round only if the lost neighbour is still needed."""
        if (left and not self.complete) or (right and not self.acked_all):
            self._fail(WaitEvent.FAULT, peer, reason)

    # -- state -------------------------------------------------------------------------------

    def _pump(self, out: list[Effect]) -> None:
        self._flow(out)
        if self.consumed == self.total:
            self._follow()

    def _follow(self) -> None:
        if self.complete and self.state not in (RingState.COMPLETE, RingState.FINISHED):
            self._enter_state(Cause.ALL_TAKEN)
        if self.state is RingState.COMPLETE and self.acked_all:
            self._enter_state(Cause.ALL_ACKED)

    def _enter_state(self, cause: Cause) -> None:
        assert (self.state, cause) in TRANSITIONS, f"{cause.name} while {self.state.name}"
        self.state = TRANSITIONS[self.state, cause]
