"""Tracks the ranks whose state an injected fault has corrupted, so that they do not count as violations.

A flipped bit (``corrupt_parameter``, ``corrupt_optimizer``) makes a rank's state differ from its peers' until
the rank installs another state. Unless replicas compare their states (guarantee 4), the damage spreads to any
rank that fetches this state or restores a checkpoint of it. The checker never uses a corrupt rank as a
reference, and counts each one that it sees differ. A difference that no fault explains is a violation. After
a corruption, a rank may load a state for which no peer has logged a digest yet. That rank is *in doubt*, and
is not used as a reference until its state has been compared.
"""

from typing import Any

from .entries import Member

KINDS = ("corrupt_parameter", "corrupt_optimizer")


class Corrupt:
    """Tracks the ranks whose state an injected fault has corrupted. ``seen`` counts the corruptions that
    showed as a difference from the rank's peers."""

    def __init__(self) -> None:
        self._ranks: dict[tuple[Member, int], bool] = {}  # -> whether it was seen
        self._in_doubt: set[tuple[Member, int]] = set()
        self._positions: set[int] = set()
        self._deferred: dict[tuple[Member, int], tuple[str, int]] = {}  # -> lineage, digest
        self.seen = 0

    def plant(self, fault: dict[str, Any], registered: list[int]) -> None:
        """If ``fault`` corrupts a state, mark its target rank in the replica's current life as corrupt."""
        if fault.get("kind") in KINDS and isinstance(fault.get("rank"), list):
            replica, position = fault["rank"]
            self._positions.add(position)
            self._ranks.setdefault(((replica, registered[replica]), position), False)

    def has(self, life: Member, position: int) -> bool:
        return bool(self._ranks) and (life, position) in self._ranks

    def doubt(self, life: Member, position: int) -> None:
        """Mark a rank as possibly corrupt, because it loaded a state with no digest yet to compare with."""
        self._ranks[life, position] = False
        self._in_doubt.add((life, position))

    def doubts(self, life: Member, position: int) -> bool:
        return (life, position) in self._in_doubt

    def may_spread(self, position: int) -> bool:
        """Whether a state at this position was ever corrupted, so that a rank may have copied the damage."""
        return position in self._positions

    def differs(self, life: Member, position: int) -> None:
        """Record that this rank's state differs from its peers', and mark the rank as corrupt."""
        if not self._ranks.get((life, position), False):
            self.seen += 1
        self._ranks[life, position] = True
        self._in_doubt.discard((life, position))

    def defer(self, life: Member, position: int, lineage: str, digest: int) -> None:
        """Keep a corrupt rank's digest, to compare it once a healthy rank reaches ``lineage`` too."""
        self._deferred[life, position] = lineage, digest

    def compare_deferred(self, position: int, lineage: str, healthy_digest: int) -> None:
        """Compare the state digests saved from corrupt ranks with the first healthy one for ``lineage``."""
        for rank, (reached, digest) in list(self._deferred.items()):
            if (rank[1], reached) == (position, lineage):
                del self._deferred[rank]
                if digest != healthy_digest:
                    self.differs(*rank)

    def repaired(self, life: Member, position: int) -> None:
        """Stop treating a rank as corrupt, because its state was seen to equal its peers'."""
        self._ranks.pop((life, position), None)
        self._deferred.pop((life, position), None)
        self._in_doubt.discard((life, position))

    def forget(self, life: Member) -> None:
        """Forget the corrupt ranks of a life that has ended."""
        for rank in [rank for rank in self._ranks if rank[0] == life]:
            del self._ranks[rank]
            self._deferred.pop(rank, None)
            self._in_doubt.discard(rank)
