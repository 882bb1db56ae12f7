"""Combines the replies and votes of a subtree of ranks. A reply is final, but a vote may change.

Only ranks with children need these classes. A leaf sends its own reply or vote straight to its parent.
"""

from .errors import ErrorReport
from .ids import Position
from .messages import Scalars


def fold(parts: list[Scalars]) -> Scalars:
    """Sum ``parts`` elementwise in list order. That order depends only on the tree's shape (design 3.3)."""
    total = parts[0]
    for part in parts[1:]:
        total = tuple(a + b for a, b in zip(total, part, strict=True))
    return total


class Ballot:
    """Collects the yes or no votes on one round from a rank and its children in the replica's tree.

    ``cast`` returns the vote to send to the parent: True once the whole subtree has voted yes (``scalars``
    then has the sums), False at the first no, and otherwise None. A voter's later yes replaces its no.
    """

    __slots__ = ("_said_no", "_voters", "_yes", "report")

    def __init__(self, voters: tuple[Position, ...]) -> None:
        self._voters = voters  # this rank itself first, then its children in ascending order
        self._yes: dict[Position, Scalars] = {}
        self._said_no = False
        self.report: ErrorReport | None = None

    def cast(self, voter: Position, yes: bool, scalars: Scalars, report: ErrorReport | None) -> bool | None:
        """Count a vote. Return True if all now say yes, False at the first no, and otherwise None."""
        if not yes:
            self._yes.pop(voter, None)
            if self._said_no:
                return None
            self._said_no, self.report = True, report
            return False
        self._yes[voter] = scalars
        return True if len(self._yes) == len(self._voters) else None

    def scalars(self) -> Scalars:
        """Return the sums of the whole subtree's scalars. Call it only after all have voted yes."""
        return fold([self._yes[voter] for voter in self._voters])


class RollCall:
    """Tracks which ranks of a subtree have replied to a leader's command, and whether any of them is
    ``stalled``: still computing a round that was aborted."""

    __slots__ = ("missing", "stalled")

    def __init__(self, voters: tuple[Position, ...]) -> None:
        self.missing = frozenset(voters)
        self.stalled = False

    def answer(self, voter: Position) -> bool:
        """Count the answer of ``voter``, and return whether it was the last one that was missing."""
        if voter not in self.missing:
            return False
        self.missing -= {voter}
        return not self.missing
