"""Samples long random orderings of events (*walks*) for jobs that are too large to search exhaustively.

Each walk gives every event source (a link, a queue, a device, a timer) a random priority and always runs the
first in that order; occasionally the source that just ran moves to the end. Some events are thus delayed for
a long time, which uniform choice would rarely do, and a violation that needs few priority changes is found
quickly (Burckhardt et al., "A randomized scheduler with probabilistic guarantees of finding bugs"). Faults
occur at a rate drawn for each walk. The final state must lead to a commit by all replicas.
"""

import random

from .job import ExploredJob, Move, Row

FAULTS = frozenset({"crash", "restart", "succeed", "sever", "lapse", "forget", "lose", "shrink", "repair"})
FREE_TIMERS = frozenset({"renew", "poll"})
LENGTH = 600  # moves of one walk at most
CHANGES = 24  # one in this many moves sends its source to the end of the order
RATES = (0.01, 0.03, 0.1)  # of a fault at each move, as long as the budget lasts; one for each walk


class Walk:
    """Chooses the transitions of one random walk through a job's state space."""

    def __init__(self, job: ExploredJob, seed: str) -> None:
        self._job = job
        self._random = random.Random(seed)
        self._rate = self._random.choice(RATES)
        self._places: dict[Move, float] = {}

    def choose(self, row: Row) -> Move | None:
        """Pick the random walk's next transition from the state ``row``, or return None if there is none."""
        moves, at_rest = self._job.moves(row)
        usual = set(moves) if at_rest else set(self._job.progress(row))
        faults = [move for move in moves if self._is_fault(move, usual)]
        free = [move for move in moves if not self._is_fault(move, usual)]
        if faults and (not free or self._random.random() < self._rate):
            return self._random.choice(faults)
        if not free:
            return None
        chosen = min(free, key=self._place)
        if self._random.random() < 1 / CHANGES:
            self._places[chosen] = 1 + self._random.random()
        return chosen

    def _is_fault(self, move: Move, usual: set[Move]) -> bool:
        return move[0] in FAULTS or (move[0] == "timer" and move not in usual and move[2] not in FREE_TIMERS)

    def _place(self, move: Move) -> float:
        found = self._places.get(move)
        if found is None:
            found = self._places[move] = self._random.random()
        return found
