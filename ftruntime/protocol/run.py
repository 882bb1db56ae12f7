"""A contributor's round, as tracked by its leader from the plan to the outcome (design 3.3).

    state      event                        next       what the leader does
    ---------  ---------------------------  ---------  ------------------------------------------
    RUNNING    all ranks vote yes           COMPLETE   asks the store to commit, in its turn
    RUNNING    a no, a time-out, a peer's   SEALING    seals the round at every rank
               no, or ``recovering``
    SEALING    every rank has every bucket  KEPT       says no (advice) and keeps the buckets
    SEALING    a sealed rank lacks one      DROPPED    says no (final), the ranks drop
    KEPT       all ranks vote yes after all COMPLETE   a later yes overwrites a no
    COMPLETE   the head shows committed     APPLYING   the ranks apply
    KEPT       the head shows committed     APPLYING   the ranks apply
    COMPLETE,  the head shows closed        DROPPING   the ranks drop, gradients stay retained
    KEPT,
    RUNNING,
    SEALING

To *seal* a round is to begin aborting it. Only the head decides the outcome, never a timeout, a no vote or a
lost answer (!). A replica that has discarded the gradients must catch up if the round commits anyway (!).
"""

import enum

from .errors import ErrorReport
from .ids import Replica, Round
from .messages import Scalars
from .plan import Plan


class RunState(enum.IntEnum):
    RUNNING = 1
    SEALING = 2
    KEPT = 3
    COMPLETE = 4
    DROPPED = 5
    APPLYING = 6
    DROPPING = 7


MOVES: dict[RunState, frozenset[RunState]] = {
    RunState.RUNNING: frozenset({RunState.COMPLETE, RunState.SEALING, RunState.DROPPING}),
    RunState.SEALING: frozenset({RunState.KEPT, RunState.DROPPED, RunState.DROPPING}),
    RunState.KEPT: frozenset({RunState.COMPLETE, RunState.APPLYING, RunState.DROPPING}),
    RunState.COMPLETE: frozenset({RunState.APPLYING, RunState.DROPPING}),
    RunState.DROPPED: frozenset(),
    RunState.APPLYING: frozenset(),
    RunState.DROPPING: frozenset(),
}
WHOLE = (RunState.KEPT, RunState.COMPLETE)  # every rank has every bucket
GIVEN_UP = (RunState.KEPT, RunState.DROPPED)  # the replica votes no


class Run:
    """Tracks a round to which a leader's replica contributes.

    report:  the first reason why it may not finish
    yes:     all ranks have voted yes, which an abort that is under way does not undo
    late:    the limited wait for missing chunks, or for a catcher, is over
    waits:   the commit is left to another leader until the ``turn`` timer fires
    awaits_answers:  the store shows its no vote, and the ``answers`` timer is set
    """

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.state = RunState.RUNNING
        self.scalars: Scalars = ()
        self.report: ErrorReport | None = None
        self.yes = self.late = self.waits = self.awaits_answers = False

    @property
    def round(self) -> Round:
        return self.plan.round

    @property
    def accused(self) -> tuple[Replica, ...]:
        return self.report.accused if self.report is not None else ()

    def move(self, state: RunState) -> None:
        assert state in MOVES[self.state], f"round {self.round}: {self.state.name} to {state.name}"
        self.state = state
