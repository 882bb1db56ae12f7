"""Tracks the sequence of states, called the walk, that the ranks of one life of a replica pass through.

All ranks of a replica must pass through the same states in the same order. A rank may lag while a decision
travels down the replica's tree, but may never leave the sequence. So a life stores one walk, and each rank's
index in it. States that all ranks have passed are dropped, so memory does not grow with the number of steps.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from .entries import Member

if TYPE_CHECKING:
    from .fed import RankSamples
    from .rounds import Book

State = tuple[int, str]  # (step, lineage)
MAX_SPREAD = 4096  # states that the last rank of a life may be behind the first


class Life:
    """Tracks one start of a replica, and which state each of its ranks holds.

    positions: the positions of the ranks that are run; ``width`` is their number
    at_top:    how many ranks have reached the newest state that any of them holds
    decided:   for each recent round, whether this life has "applied" or "dropped" it
    fed:       for each rank the samples of the gradients that it is about to log
    retained_*: for each rank the round's data (``Book``) and the gradients of the last round that it computed
               (only its base, if the store has lost that round)
    """

    def __init__(self, key: Member, ranks: int, positions: Sequence[int], since: float) -> None:
        self.key = key
        self.positions, self.width = positions, len(positions)
        self.since = since
        self.index = [-1] * ranks
        self.walk: list[State] = []
        self.offset = 0
        self.at_top = 0
        self.strays: dict[int, State] = {}
        self.base_round = -1
        self.base = ""
        self.decided: dict[int, str] = {}
        self.retained_book: list[Book | None] = [None] * ranks
        self.retained_grads: list[Any] = [None] * ranks
        self.fed: dict[int, RankSamples] = {}
        self.retained_fed: dict[int, RankSamples] = {}
        self.retained_base: dict[int, str] = {}
        self.crashed: float | None = None
        self.fenced: float | None = None

    def state_of(self, position: int) -> State | None:
        """Return the state of the rank at ``position``, or None if it has not logged one yet."""
        if self.strays and position in self.strays:
            return self.strays[position]
        i = self.index[position]
        return None if i < 0 else self.walk[i - self.offset]

    def move(self, position: int, state: State) -> State | None:
        """Record a rank's next state. If its peers went to a different state, return their state. Otherwise
        return None."""
        at = self.index[position] + 1
        self.index[position] = at
        k = at - self.offset
        walk = self.walk
        if k == len(walk):
            walk.append(state)
            self.at_top = 0
        expected = walk[k]
        if k == len(walk) - 1:
            self.at_top += 1
            if self.at_top == self.width:
                self.walk = [expected]
                self.offset = at
        if expected != state:
            self.strays[position] = state
            return expected
        if self.strays:
            self.strays.pop(position, None)
        return None

    def leads(self, position: int) -> bool:
        """Whether the rank at ``position`` holds the newest state that any rank of this life has reached."""
        return self.index[position] - self.offset == len(self.walk) - 1

    @property
    def level(self) -> State | None:
        """The state that all ranks hold, or None while their states differ."""
        return self.walk[-1] if self.at_top == self.width and not self.strays else None

    def states(self) -> set[State | None]:
        """Every state that some rank holds."""
        return {self.state_of(position) for position in self.positions}

    def reseat(self, positions: Sequence[int]) -> None:
        """Track the rank ``positions`` that the emulator runs from now on, all at the newest state."""
        top = self.offset + len(self.walk) - 1
        self.index = [-1] * len(self.index)
        for position in positions:
            self.index[position] = top
        self.positions, self.width = positions, len(positions)
        self.at_top = self.width

    def forget(self) -> None:
        """Free the states and gradients that are kept for the ranks. Call this when the life has ended."""
        self.retained_book, self.retained_grads, self.index = [], [], []
        self.decided, self.walk, self.strays = {}, [], {}
        self.fed, self.retained_fed = {}, {}

    def __str__(self) -> str:
        return f"{self.key[0]}.{self.key[1]}"
