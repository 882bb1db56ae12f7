"""One rank's view of a cross-replica sum that runs outside the protocol (design 3.4).

If ``ftar.sums`` is not ``ring``, the protocol handles no chunks. The driver runs an all-reduce for the round
and reports its result once (``Summed``).

    state     event                                        next      what the member does
    --------  -------------------------------------------  --------  --------------------------------------
    SUMMING   all sums are here and at another member      FINISHED  votes yes
    SUMMING   all sums are here, elsewhere perhaps         COMPLETE  votes no, and keeps them
    SUMMING   a sum is missing                             FAILED    votes no
    SUMMING   the leader seals the round                   LEAVING   aborts the all-reduce (Abort)
    LEAVING   all sums are here and at another member      FINISHED  answers the seal: every bucket is here
    LEAVING   all sums are here, elsewhere perhaps         COMPLETE  answers the same
    LEAVING   a sum is missing                             FAILED    answers: a bucket is missing (final)

To *seal* a round is to begin aborting it. The rank answers only after the all-reduce has ended (!), because
until then another member may still learn that this rank has all summed gradients, and rely on that.
"""

import enum
from typing import Final

from .effects import Abort, Effect
from .errors import ErrorReport
from .ids import Round


class ExternalSumState(enum.IntEnum):
    SUMMING = 1
    LEAVING = 2
    FINISHED = 3
    COMPLETE = 4
    FAILED = 5


ENDS: Final = frozenset({ExternalSumState.FINISHED, ExternalSumState.COMPLETE, ExternalSumState.FAILED})
MOVES: Final[dict[ExternalSumState, frozenset[ExternalSumState]]] = {
    ExternalSumState.SUMMING: ENDS | {ExternalSumState.LEAVING},
    ExternalSumState.LEAVING: ENDS,
    ExternalSumState.FINISHED: frozenset(),
    ExternalSumState.COMPLETE: frozenset(),
    ExternalSumState.FAILED: frozenset(),
}


class ExternalSum:
    """Tracks an all-reduce of ``round`` that the driver runs itself. A tap forwards its sums in ``chunks``
    chunks. ``copy.copy`` makes an independent copy.

    failure:  why the sum did not succeed
    """

    __slots__ = ("_chunks", "_round", "failure", "state")

    def __init__(self, round: Round, chunks: int) -> None:
        self._round, self._chunks = round, chunks
        self.failure: ErrorReport | None = None
        self.state = ExternalSumState.SUMMING

    @property
    def complete(self) -> bool:
        """Whether every bucket of the round is summed at this rank."""
        return self.state is ExternalSumState.COMPLETE or self.state is ExternalSumState.FINISHED

    @property
    def finished_count(self) -> int:
        """The number of summed chunks that can be forwarded to learners: all or none."""
        return self._chunks if self.complete else 0

    def leave(self, out: list[Effect]) -> None:
        """Abort the all-reduce to learn its result quickly, because the leader is giving the round up."""
        if self.state is ExternalSumState.SUMMING:
            self._move(ExternalSumState.LEAVING)
            out.append(Abort(self._round))

    def summed(self, whole: bool, report: ErrorReport | None) -> None:
        """Record that the all-reduce has ended. ``whole`` says whether this rank has all summed gradients,
        and ``report`` is the error, if any."""
        assert whole or report is not None, "who lacks a sum says why"
        self.failure = report
        self._move(
            ExternalSumState.FINISHED
            if report is None
            else ExternalSumState.COMPLETE
            if whole
            else ExternalSumState.FAILED
        )

    def _move(self, state: ExternalSumState) -> None:
        assert state in MOVES[self.state], f"round {self._round}: {self.state.name} to {state.name}"
        self.state = state
