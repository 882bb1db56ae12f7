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
Rank = tuple[Member, int]  # a life and a position


class Corrupt:
    """Tracks the ranks whose state an injected fault has corrupted. ``seen`` counts the corruptions that
    showed as a difference from the rank's peers."""

    def __init__(self) -> None:
        self._ranks: dict[Rank, bool] = {}  # -> whether it was seen
        self._in_doubt: set[Rank] = set()
        self._positions: set[int] = set()
        self._deferred: dict[Rank, tuple[str, int]] = {}  # -> lineage, digest
        self.seen = 0

    def plant(self, fault: dict[str, Any], registered: list[int]) -> None:
        """If ``fault`` corrupts a state, mark its target rank in the replica's current life as corrupt."""
        if fault.get("kind") in KINDS and isinstance(fault.get("rank"), list):
            replica, position = fault["rank"]
            self._positions.add(position)
            self._ranks.setdefault(((replica, registered[replica]), position), False)

    def has(self, life: Member, position: int) -> bool:
        return bool(self._ranks) and (life, position) in self._ranks

    def may_spread(self, position: int) -> bool:
        """Whether a state at this position was ever corrupted, so that a rank may have copied the damage."""
        return position in self._positions

    def observe(self, rank: Rank, lineage: str, digest: int, healthy: int | None, copied: bool) -> None:
        """Take in the ``digest`` of a rank that is corrupt, or has ``copied`` a state that may be.
        ``healthy`` is the digest of its peers for ``lineage``, if one has logged it."""
        if healthy is None and copied:
            self._ranks[rank] = False
            self._in_doubt.add(rank)
        elif healthy is None:
            self._deferred[rank] = lineage, digest
        elif digest != healthy:
            self._differs(rank)
        elif copied or rank in self._in_doubt:
            self._clear(rank)

    def _differs(self, rank: Rank) -> None:
        self.seen += not self._ranks.get(rank)
        self._ranks[rank] = True
        self._in_doubt.discard(rank)

    def _clear(self, rank: Rank) -> None:
        self._ranks.pop(rank, None)
        self._deferred.pop(rank, None)
        self._in_doubt.discard(rank)

    def compare_deferred(self, position: int, lineage: str, healthy_digest: int) -> None:
        """Compare the state digests saved from corrupt ranks with the first healthy one for ``lineage``."""
        for rank, (reached, digest) in list(self._deferred.items()):
            if (rank[1], reached) == (position, lineage):
                del self._deferred[rank]
                if digest != healthy_digest:
                    self._differs(rank)

    def forget(self, life: Member) -> None:
        """Forget the corrupt ranks of a life that has ended."""
        for rank in [rank for rank in self._ranks if rank[0] == life]:
            self._clear(rank)
