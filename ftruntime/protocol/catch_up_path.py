"""A catcher's path to the end of the chain, as tracked by its leader (design 3.5).

A path starts at the state that the replica holds or fetches, and continues through the reduced gradients of
later rounds, which the ranks buffer as *held* rounds. It is used only if it has no gap: a held round is
applied only to its own base, and must be complete at every rank and on the chain (!).
"""

import enum

import msgspec

from .head import Fate, Head
from .ids import Lineage, Round
from .messages import Scalars
from .plan import Base, Plan


class Holding(enum.IntEnum):
    RECEIVING = 1
    COMPLETE = 2  # every rank of the replica holds every bucket
    BROKEN = 3  # some rank will never get every bucket


class HeldRound(msgspec.Struct, frozen=True):
    plan: Plan
    holding: Holding = Holding.RECEIVING
    scalars: Scalars = ()


class CatchUpPath:
    """Tracks how a catcher gets to the newest state: what it fetches, and which rounds' sums it holds.

    target:  the state being fetched; None if it starts from the state that it holds
    staged:  whether all ranks have fetched the target
    rounds:  the rounds whose reduced gradients the ranks hold, oldest first
    """

    def __init__(self) -> None:
        self.target: Base | None = None
        self.staged = False
        self.rounds: dict[Round, HeldRound] = {}

    def begin(self, plan: Plan) -> None:
        """Note that the ranks start to hold the reduced gradients of ``plan.round``."""
        self.rounds[plan.round] = HeldRound(plan)

    def fetch(self, target: Base) -> None:
        self.target, self.staged = target, False

    def stop_fetch(self) -> None:
        self.target, self.staged = None, False

    def vote(self, round: Round, yes: bool, scalars: Scalars) -> None:
        """Record whether all ranks received the summed gradients of ``round``. Only the first vote counts."""
        held = self.rounds.get(round)
        if held is None or held.holding is not Holding.RECEIVING:
            return
        holding = Holding.COMPLETE if yes else Holding.BROKEN
        self.rounds[round] = msgspec.structs.replace(held, holding=holding, scalars=scalars)

    def broken(self, round: Round) -> bool:
        """Whether some rank will never get all sums of the buffered ``round``. This counts as a no vote."""
        held = self.rounds.get(round)
        return held is not None and held.holding is Holding.BROKEN

    def complete(self, round: Round) -> bool:
        """Whether every rank holds all sums of ``round``."""
        held = self.rounds.get(round)
        return held is not None and held.holding is Holding.COMPLETE

    def incomplete(self, head: Head) -> int:
        """Count the buffered rounds, committed or open, for which some rank lacks summed gradients."""
        lacking = (entry for entry in self.rounds.values() if entry.holding is not Holding.COMPLETE)
        return sum(head.fate_of(entry.plan) is not Fate.CLOSED for entry in lacking)

    def done(self, round: Round) -> None:
        del self.rounds[round]

    def start(self, held: Lineage) -> Lineage:
        return self.target.lineage if self.target is not None else held

    def gap(self, head: Head, held: Lineage) -> str:
        """Return why the buffered gradients cannot lead to the newest state, or "" if they still can."""
        lineage = self.start(held)
        links = [c.lineage for c in head.chain]
        if lineage not in links:
            return f"{lineage[:8]} is not on the chain"
        for commit in head.chain[links.index(lineage) + 1 :]:
            round = self.rounds.get(commit.round)
            if round is None:
                return f"round {commit.round} was missed"
            if round.holding is Holding.BROKEN:
                return f"round {commit.round} is not complete at every rank"
            if round.plan.base.lineage != lineage or round.plan.lineage_after != commit.lineage:
                return f"the chain between {lineage[:8]} and round {commit.round} is forgotten"
            lineage = commit.lineage
        return ""

    def applicable(self, head: Head, held: Lineage) -> HeldRound | None:
        """Return a complete and committed round that may be applied to the state ``held`` now, or None."""
        for entry in self.rounds.values():
            ready = entry.plan.base.lineage == held and entry.holding is Holding.COMPLETE
            if ready and head.fate_of(entry.plan) is Fate.COMMITTED:
                return entry
        return None

    def pending(self, head: Head, held: Lineage) -> Round | None:
        """Return the committed round on the state ``held`` whose sums are still arriving, or None."""
        for round, entry in self.rounds.items():
            receiving = entry.plan.base.lineage == held and entry.holding is Holding.RECEIVING
            if receiving and head.fate_of(entry.plan) is Fate.COMMITTED:
                return round
        return None

    def useless(self, head: Head, held_step: int) -> Round | None:
        """Return a buffered round to discard, as it is closed, lost chunks or is already applied; or None."""
        if self.target is not None:  # a state that a rollback has cut off contains none of the new rounds
            held_step = min(held_step, self.target.step)
        for round, entry in self.rounds.items():
            fate = head.fate_of(entry.plan)
            past = entry.plan.base.step < held_step or entry.holding is Holding.BROKEN
            if fate is Fate.CLOSED or (fate is Fate.COMMITTED and past):
                return round
        return None

    def oldest_settled(self, head: Head) -> Round | None:
        """Return the oldest round with buffered gradients that is committed or closed, or None."""
        settled = [r for r, e in self.rounds.items() if head.fate_of(e.plan) is not Fate.OPEN]
        return min(settled) if settled else None
