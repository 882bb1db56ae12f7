"""Ring timeouts: when a rank gives up waiting, and which replica it accuses (design 3.4).

    state      leaves to   when
    --------  ----------  ---------------------------------------------------------------------
    ON_TIME   LATE        no progress for ``chunk_timeout``, and it is a neighbour that is waited for: Probe
              FAILED      a neighbour is lost, or its retries are used up
    LATE      ON_TIME     progress
              FAILED      no progress for another ``chunk_timeout``; or as above
    FAILED    -           the report is made once; the flow itself goes on, a later yes overwrites a no

A rank whose own bucket is not ready makes no accusation. A probed neighbour answers with the culprit: itself
if it is the slow one, otherwise the replica that it waits for. It then probes in that direction and relays
the answer, so the hung replica's id travels along the chain of waiting ranks. A rank that gets no answer
accuses the silent neighbour.
"""

from __future__ import annotations

import enum
from typing import Final

from .congestion import Window
from .effects import Effect, Send, SetTimer
from .errors import ErrorClass, ErrorReport
from .geometry import Geometry
from .ids import Address, Incarnation, MemberId, Position, Replica, Round
from .messages import Ack, Join, Probe, Waiting
from .ring_flow import Flow

# Timers are sums of floats: one that fires this much early (seconds) is on time.
EARLY: Final = 1e-6


class WaitState(enum.IntEnum):
    ON_TIME = enum.auto()
    LATE = enum.auto()
    FAILED = enum.auto()


class WaitEvent(enum.IntEnum):
    OVERDUE = enum.auto()
    PROGRESS = enum.auto()
    FAULT = enum.auto()


WAIT_MOVES: Final = {
    (WaitState.ON_TIME, WaitEvent.OVERDUE): WaitState.LATE,
    (WaitState.ON_TIME, WaitEvent.FAULT): WaitState.FAILED,
    (WaitState.LATE, WaitEvent.PROGRESS): WaitState.ON_TIME,
    (WaitState.LATE, WaitEvent.OVERDUE): WaitState.FAILED,
    (WaitState.LATE, WaitEvent.FAULT): WaitState.FAILED,
}


class Side(enum.Enum):
    """Whom a rank is waiting for: itself, or its left or right neighbour."""

    SELF = enum.auto()
    LEFT = enum.auto()
    RIGHT = enum.auto()


TIMEOUT_SLOTS: Final = (
    "_asked",
    "_chunk_timeout",
    "_culprit",
    "_heard_left",
    "_late_at",
    "_left_asks",
    "_mark",
    "_wait_state",
    "_relays",
    "_right_asks",
    "failure",
    "progress_at",
)


class RingTimeouts(Flow):
    """Times a rank's waits for its ring neighbours, probes them, and decides which replica to accuse.

    progress_at:  when something last moved (seconds)
    failure:      why this rank cannot finish the round, once that is detected
    """

    __slots__ = TIMEOUT_SLOTS

    def __init__(
        self,
        geometry: Geometry,
        me: MemberId,
        left: MemberId,
        right: MemberId,
        position: Position,
        round: Round,
        window: Window,
        contributing: bool,
        chunk_timeout: float,
    ) -> None:
        assert chunk_timeout > 0, "a chunk takes time"
        super().__init__(geometry, me, left, right, position, round, window, contributing)
        self._chunk_timeout = chunk_timeout
        self.failure: ErrorReport | None = None
        self.progress_at = self._late_at = 0.0
        self._wait_state = WaitState.ON_TIME
        self._mark = 0
        self._heard_left = False  # it has answered a Probe
        self._forget()

    @property
    def wait_state(self) -> WaitState:
        self._settle()
        return self._wait_state

    @property
    def culprit(self) -> Replica:
        """The replica that keeps this rank from finishing, as far as it knows now."""
        self._settle()
        return self._blamed(self._waits_for())

    # -- the clock ---------------------------------------------------------------------------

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
        self._culprit: Replica | None = None  # the replica named in its answer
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
