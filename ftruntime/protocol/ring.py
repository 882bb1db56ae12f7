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

Chunks are numbered as in ``geometry.py``. protocol/README.md has the rules for slots and credits, and
proves that they cannot deadlock. Every input takes the time ``now`` (seconds) and appends to ``out`` what it
wants done; inputs that may be stale return False when ignored.
"""

import enum
from typing import Any, Final, TypeAlias

from .congestion import Window
from .effects import Effect, Post, Reconnect, Send, SetTimer
from .errors import ErrorClass, ErrorReport, ProtocolError
from .geometry import Geometry
from .ids import Address, Incarnation, MemberId, Position, Replica, Round
from .messages import Ack, Chunk, Join, Probe, Waiting
from .ring_timeouts import EARLY, WAIT_MOVES, Side, WaitEvent, WaitState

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


RING_SLOTS: Final = (
    "_ack_at", "_ack_every", "_asked", "_chunk_timeout", "_credit_end", "_culprit", "_fill_piece",
    "_forward_end", "_heard_left", "_highest", "_late_at", "_left_asks", "_mark", "_max_retries", "_own_end",
    "_own_first", "_per_step", "_push_at", "_relays", "_retries_left", "_retries_right", "_right_asks",
    "_slot_end", "_take_piece", "_to_left", "_to_right", "_wait_state", "acked", "acknowledged", "consumed",
    "contributing", "failure", "filled", "freed", "geometry", "joined", "left", "left_up", "me", "posted",
    "progress_at", "ready", "received", "right", "right_up", "round", "sealed", "state", "total", "window",
)  # fmt: skip


class Ring:
    """One rank's part in the all-reduce of one round. ``copy.copy`` makes an independent copy.

    geometry:       the chunks of the round, shared between ranks
    me, left, right: this member and its neighbours in the plan's ring order
    position:       the position that this rank and its neighbours have in their replicas
    window:         the initial congestion window; the next round starts with the final ``ring.window``
    contributing:   False for a catcher in zeros mode: its share is zeros, and it withholds its last ack
    chunk_timeout:  seconds without progress after which a neighbour is probed, and then accused
    max_retries:    the most reconnections per neighbour in a round

    received, consumed:  how many chunks have arrived from the left neighbour, and how many are processed
    acknowledged:        the value of ``consumed`` that was last sent to the left neighbour
    filled, posted:      how many chunks were put into send slots, and how many sent to the right neighbour
    acked, freed:        how many chunks that neighbour has consumed, and how many need their slots no more
    progress_at:         when something last moved (seconds)
    failure:             why this rank cannot finish the round, once that is detected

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
        assert chunk_timeout > 0, "a chunk takes time"
        assert window.limit == geometry.slots, "the window must be bounded by the slots"
        self.geometry, self.total, self.round = geometry, geometry.total, round
        self.me, self.left, self.right = me, left, right
        self._to_left: Address = (left.replica, position)
        self._to_right: Address = (right.replica, position)
        self.window, self.contributing = window, contributing
        self.received = self.consumed = self.acknowledged = 0
        self.filled = self.posted = self.acked = self.freed = self._highest = 0
        self.ready = 0  # buckets 0 .. n-1 have their local gradient
        self.joined = self.sealed = False
        self.left_up = self.right_up = True  # False: a fresh connection is being made
        self._push_at = 0
        self._ack_every = self._ack_at = max(1, geometry.slots // 2)
        self._slot_end, self._credit_end = geometry.slots, 0
        self._take_piece = self._fill_piece = 0
        self._enter_take_piece()
        self._enter_fill_piece()
        self._chunk_timeout = chunk_timeout
        self.failure: ErrorReport | None = None
        self.progress_at = self._late_at = 0.0
        self._wait_state = WaitState.ON_TIME
        self._mark = 0
        self._heard_left = False  # it has answered a Probe
        self._culprit: Replica | None = None  # the replica named in the answer to a Probe
        self._forget()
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

    # -- slots and credits -----------------------------------------------------------------------

    @property
    def complete(self) -> bool:
        """Whether every bucket of the round is reduced at this rank."""
        return self.consumed == self.total and self.ready == len(self.geometry.buckets)

    @property
    def acked_all(self) -> bool:
        """Whether the right neighbour has consumed every chunk."""
        return self.acked == self.total

    @property
    def finished_count(self) -> int:
        """The number of chunks whose sums are in the reduced buffer, counted in the order of finishing."""
        if self.geometry.members == 1:
            return self.geometry.finished_end[self.ready - 1] if self.ready else 0
        if self._take_piece == len(self.geometry.pieces):
            return self.geometry.finished_total
        piece = self.geometry.pieces[self._take_piece]
        sums = piece.first + (self.geometry.members - 2) * piece.per_step
        return piece.finished + max(0, self.consumed - sums)

    def _flow(self, out: list[Effect]) -> None:
        """Process, send and acknowledge every chunk that slots and credits allow. This is the slow path."""
        if not self.sealed:
            self._fill_and_take(out)
        self._post_filled(out)
        if self.consumed >= self._ack_at or self._push_at > self.acknowledged or self.consumed == self.total:
            self._ack_if_due(out)
        assert 0 <= self.posted - self.acked <= self.geometry.slots, "more in flight than slots"
        assert self.posted <= self.filled <= self.freed + self.geometry.slots, "a slot was filled twice"
        assert self.consumed <= self.received and self.consumed <= self.filled <= self.total

    def _fill_and_take(self, out: list[Effect]) -> None:
        while True:
            give, take = self.filled, self.consumed
            if self._own_first <= give < self._own_end and give < self._slot_end:
                self._give(-1, give, out)
                if self.filled == self._own_first + self.geometry.pieces[self._fill_piece].per_step:
                    self._fill_piece += 1
                    self._enter_fill_piece()
            elif take == self.received:
                return
            elif take >= self._forward_end:
                out.append(Post(self.round, take, -1, False, False))
                self._took()
            elif give == take + self._per_step and give < self._slot_end:
                self._give(take, give, out)
                self._took()
            else:
                return

    def _give(self, take: int, give: int, out: list[Effect]) -> None:
        """Fill the send slot of chunk ``give``, and send it if it is next in line and credits allow."""
        self.filled = after = give + 1
        if give == self.posted and give < self._credit_end:
            self.posted = after
            out.append(Post(self.round, take, give, True, after == self._credit_end))
        else:
            out.append(Post(self.round, take, give, False, False))

    def _took(self) -> None:
        self.consumed += 1
        piece = self.geometry.pieces[self._take_piece]
        if self.consumed == piece.first + self.geometry.steps * piece.per_step:
            self._take_piece += 1
            self._enter_take_piece()

    def _enter_take_piece(self) -> None:
        """Prepare to receive the next slice of a bucket: work out which of its chunks are forwarded."""
        if self._take_piece == len(self.geometry.pieces):
            self._per_step, self._forward_end = 0, self.total
            return
        piece = self.geometry.pieces[self._take_piece]
        self._per_step = piece.per_step
        self._forward_end = piece.first + (self.geometry.steps - 1) * piece.per_step

    def _enter_fill_piece(self) -> None:
        """Work out which chunks of a bucket's next slice this rank sends first, from its local gradient."""
        if self._fill_piece == len(self.geometry.pieces) or self.geometry.members == 1:
            self._own_first = self._own_end = self.total
            return
        piece = self.geometry.pieces[self._fill_piece]
        self._own_first = self._own_end = piece.first
        if piece.bucket < self.ready:
            self._own_end += piece.per_step

    def _post_filled(self, out: list[Effect]) -> None:
        """Send the chunks that wait in send slots, as many as the flow-control credits allow."""
        while self.posted < self.filled and self.posted < self._credit_end:
            give = self.posted
            self.posted = after = give + 1
            out.append(Post(self.round, -1, give, True, after == self._credit_end, True))

    def _recredit(self) -> None:
        """Recompute the limits on filling and sending chunks, after acks, window or connection changed."""
        self._slot_end = self.freed + self.geometry.slots
        self._credit_end = self.acked + self.window.size if self.joined and self.right_up else 0

    def _rewind(self) -> None:
        """Mark chunks that may have been lost as unsent. The receiver ignores those that it already has."""
        self._highest = max(self._highest, self.posted)
        self.posted = self.freed
        self._recredit()

    def _ack_if_due(self, out: list[Effect]) -> None:
        pushed = self.acknowledged < self._push_at <= self.consumed
        ending = self.consumed == self.total > self.acknowledged
        if self.consumed >= self._ack_at or pushed or ending:
            self._ack(out)

    def _ack(self, out: list[Effect]) -> None:
        """Acknowledge the consumed chunks to the left neighbour, if that is allowed.

        After an abort nothing is acknowledged. A catcher that sends zeros withholds its last ack until its
        right neighbour has acknowledged everything (!). A contributor's yes vote therefore means that another
        contributor has every chunk, however many catchers lie between the two.
        """
        if self.sealed or self.withholding:
            return
        self.acknowledged = self.consumed
        self._ack_at = self.consumed + self._ack_every
        out.append(Send(self._to_left, Ack(self.round, self.me.incarnation, self.consumed)))

    @property
    def withholding(self) -> bool:
        """Whether this catcher holds its last ack back until its right neighbour has acknowledged all."""
        return not self.contributing and self.consumed == self.total and self.acked < self.total

    # -- timeouts --------------------------------------------------------------------------------

    @property
    def culprit(self) -> Replica:
        """The replica that keeps this rank from finishing, as far as it knows now."""
        self._settle()
        return self._blamed(self._waits_for())

    def timer(self, now: float, out: list[Effect]) -> None:
        """Handle the round's ``chunk`` timer: probe after one timeout without progress, accuse after two."""
        if self.failure is not None or self.total == 0 or self._has_ended():
            return
        self._settle()
        # Clamp future timestamps: a clock that went backwards must not lengthen a timeout (!).
        self.progress_at, self._late_at = min(now, self.progress_at), min(now, self._late_at)
        since = self._late_at if self._wait_state is WaitState.LATE else self.progress_at
        rest = since + self._chunk_timeout - now
        if self._waits_for() is Side.SELF or not (self.contributing or self.received or self.acked):
            # A zeros member is ready from the start, so its timeout begins only once chunks move.
            self._arm(self._chunk_timeout, out)
        elif rest > EARLY:
            self._arm(rest, out)
        elif self._wait_state is WaitState.ON_TIME:
            self._enter(WaitEvent.OVERDUE)
            self._late_at = now
            self._ask(self._waits_for(), out)
            self._arm(self._chunk_timeout, out)
        else:
            self._accuse()

    def _arm(self, after: float, out: list[Effect]) -> None:
        out.append(SetTimer("chunk", self.round, after))

    def _has_ended(self) -> bool:
        """Whether this rank waits for nothing more: it has finished, or gave up with chunks missing."""
        return self.acked_all if self.complete else self.sealed

    def _enter(self, sign: WaitEvent) -> None:
        assert (self._wait_state, sign) in WAIT_MOVES, f"{sign.name} while {self._wait_state.name}"
        self._wait_state = WAIT_MOVES[self._wait_state, sign]

    def _settle(self) -> None:
        """If the ring has advanced since the last call, discard pending probes and return to ON_TIME. This is
        done lazily, so that the hot path only increments counters."""
        moved = self.received + self.acked + self.freed + self.ready + self.joined
        if moved != self._mark:
            self._mark = moved
            self._forget()
            if self._wait_state is WaitState.LATE:
                self._enter(WaitEvent.PROGRESS)

    def _forget(self) -> None:
        """Forget the liveness probes exchanged with neighbours, which are obsolete once the ring advances."""
        self._asked = Side.SELF  # the neighbour that was sent a Probe; SELF for none
        self._culprit = None
        self._left_asks = self._right_asks = False
        self._relays = 0

    # -- wait dependencies -------------------------------------------------------------------

    def _waits_for(self) -> Side:
        """Return whom this rank is waiting for: its left or right ring neighbour, or itself."""
        no_credit = not self.joined and self.filled > 0
        if self.consumed == self.total or no_credit:
            return Side.RIGHT
        return self._take_waits_for()

    def _take_waits_for(self) -> Side:
        """Return the side that keeps this rank from consuming (and acknowledging) its next chunk."""
        if self.consumed == self.total:
            return Side.RIGHT if self.withholding else Side.SELF
        if self.sealed:
            return Side.SELF
        if self._fill_piece <= self._take_piece:  # own shares come first
            return self._own_share_waits_for()
        return Side.LEFT if self.consumed == self.received else Side.RIGHT

    def _give_waits_for(self) -> Side:
        """Return the side that keeps this rank from sending its next chunk."""
        if self.posted < self.filled or self.filled == self.total:
            return Side.RIGHT
        if self.sealed:
            return Side.SELF
        if self.filled >= self._own_first:
            return self._own_share_waits_for()
        return Side.LEFT if self.consumed == self.received else Side.RIGHT

    def _own_share_waits_for(self) -> Side:
        return Side.SELF if self._own_end == self._own_first else Side.RIGHT

    def _blamed(self, side: Side) -> Replica:
        """Return whom to blame for a wait on ``side``: the culprit that a probe's answer names, or else the
        replica on that side."""
        if side is Side.SELF:
            return self.me.replica
        if side is self._asked and self._culprit is not None:
            return self._culprit
        return self._neighbour(side).replica

    def _neighbour(self, side: Side) -> MemberId:
        return self.left if side is Side.LEFT else self.right

    # -- probes ------------------------------------------------------------------------------

    def is_left(self, source: Replica, round: Round, incarnation: Incarnation) -> bool:
        """Whether a message comes from the left neighbour that this round's plan names."""
        return round == self.round and incarnation == self.left.incarnation and source == self.left.replica

    def is_right(self, source: Replica, round: Round, incarnation: Incarnation) -> bool:
        """Whether a message comes from the right neighbour. In a ring of two that is also the left one."""
        return round == self.round and incarnation == self.right.incarnation and source == self.right.replica

    def probe(self, source: Replica, message: Probe, now: float, out: list[Effect]) -> bool:
        """Answer a neighbour's probe. Returns False if it is stale, and so is ignored."""
        left = self.is_left(source, message.round, message.incarnation)
        right = self.is_right(source, message.round, message.incarnation)
        if not (left or right):
            return False
        self._settle()
        self._left_asks |= left
        self._right_asks |= right
        if left:
            self._remind_left(out)
        side = self._answer_to(left, right)
        self._answer(side, self._to_left if left else self._to_right, out)
        # Probe the blocking neighbour in turn, unless it sent this probe.
        if (side is Side.LEFT and not left) or (side is Side.RIGHT and not right):
            self._ask_once(side, out)
        return True

    def waiting(self, source: Replica, message: Waiting, now: float, out: list[Effect]) -> bool:
        """Note whom a probed neighbour names as the culprit, and relay that. Returns False if it is stale."""
        left = self.is_left(source, message.round, message.incarnation)
        right = self.is_right(source, message.round, message.incarnation)
        if not (left or right):
            return False
        self._heard_left |= left
        self._settle()
        expected = left if self._asked is Side.LEFT else right and self._asked is Side.RIGHT
        culprit = message.culprit if message.culprit != self.me.replica else None
        if culprit is None:
            self._repeat(left, right, out)
        if expected and culprit != self._culprit:
            self._culprit = culprit
            self._relay(out)
        return True

    def _answer_to(self, left: bool, right: bool) -> Side:
        """Return the side on which this rank is blocked, as the answer to a neighbour's probe.

        ``left`` and ``right`` say which neighbour probed; in a ring of two, the same replica is both. The
        left neighbour is waiting for acks from this rank, and the right one for chunks.
        """
        take, give = self._take_waits_for(), self._give_waits_for()
        if left and right:
            return take if take is Side.SELF and not self.complete else give
        return take if left else give

    def _answer(self, side: Side, to: Address, out: list[Effect]) -> None:
        out.append(Send(to, Waiting(self.round, self.me.incarnation, self._blamed(side))))

    def _repeat(self, left: bool, right: bool, out: list[Effect]) -> None:
        """Resend the last messages to a neighbour when this rank and that neighbour wait for each other.

        Such a wait suggests that a message was lost. If resending does not help, this rank can only conclude
        that the neighbour or the link is at fault.
        """
        if left:
            self._remind_left(out)
        if right:
            self._rewind()
            self._post_filled(out)

    def _remind_left(self, out: list[Effect]) -> None:
        """Resend what the left neighbour may have missed: the Join, or the last ack.

        A newer ack is never sent here, because the neighbour would count it as progress and discard its
        pending probes.
        """
        if self.acknowledged > 0:
            out.append(Send(self._to_left, Ack(self.round, self.me.incarnation, self.acknowledged)))
        elif self.received == 0 and not self.sealed:
            out.append(Send(self._to_left, self._join()))

    def _join(self) -> Join:
        return Join(self.round, self.me.replica, self.me.incarnation, self.received)

    def _relay(self, out: list[Effect]) -> None:
        """Tell the neighbour that asked which replica now blocks the ring. The number of such relays is
        limited, so that answers circle the ring at most once."""
        if self._relays == self.geometry.members:
            return
        self._relays += 1
        if self._asked is Side.LEFT and self._right_asks and self._give_waits_for() is Side.LEFT:
            self._answer(Side.LEFT, self._to_right, out)
        if self._asked is Side.RIGHT and self._left_asks and self._take_waits_for() is Side.RIGHT:
            self._answer(Side.RIGHT, self._to_left, out)

    def _ask_once(self, side: Side, out: list[Effect]) -> None:
        if self._asked is Side.SELF:
            self._ask(side, out)

    def _ask(self, side: Side, out: list[Effect]) -> None:
        if side is not self._asked:
            self._asked, self._culprit = side, None
        to = self._to_left if side is Side.LEFT else self._to_right
        out.append(Send(to, Probe(self.round, self.me.incarnation)))

    # -- failure -----------------------------------------------------------------------------

    def _accuse(self) -> None:
        """Fail the round after the second timeout, and accuse the replica that holds it up."""
        side = self._waits_for()
        neighbour, culprit = self._neighbour(side).replica, self._blamed(side)
        at = self.consumed if side is Side.LEFT else self.acked
        if culprit != neighbour:
            reason = f"stalled at chunk {at} of {self.total}, says replica {neighbour}"
        elif self._has_joined(side):
            reason = f"joined and stalled at chunk {at} of {self.total}"
        else:
            reason = f"never joined round {self.round}"
        self._fail(WaitEvent.OVERDUE, culprit, reason)

    def _has_joined(self, side: Side) -> bool:
        return self.joined if side is Side.RIGHT else self.received > 0 or self._heard_left

    def _fail(self, sign: WaitEvent, accused: Replica, reason: str) -> None:
        """Report once that the round cannot be finished because of ``accused``."""
        if self.failure is None:
            self._settle()
            self._enter(sign)
            self.failure = ErrorReport(ErrorClass.PEER_LOST, f"replica {accused} {reason}", (accused,))

    def _give_up(self, reason: str) -> None:
        """Fail the round without accusing any replica."""
        if self.failure is None:
            self._settle()
            self._enter(WaitEvent.FAULT)
            self.failure = ErrorReport(ErrorClass.TRANSIENT, reason)
