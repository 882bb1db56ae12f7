"""Finds what failed hosts and an emptied store may have taken from a job's logs (``checker/lost.py``)."""

from collections.abc import Sequence
from typing import Any

from faultinject.checker import Entry
from faultinject.checker.entries import WORK
from faultinject.checker.lost import rounds_text

from .causes import life_of
from .merge import Logs


class Losses:
    """Follows the entries of a merged log, and then says which are missing."""

    def __init__(self) -> None:
        self._last_rounds: dict[tuple[int, int, int], int] = {}
        self._finished: set[tuple[int, int, int]] = set()
        self._lives: set[tuple[int, int]] = set()
        self._unstored: list[tuple[int, int]] = []
        self._has_head = False

    def note(self, entry: Entry) -> None:
        kind = entry[0]
        if kind in WORK:
            rank = entry[2], entry[3], entry[4]
            self._last_rounds[rank] = max(entry[5], self._last_rounds.get(rank, 0))
        elif kind == "over":
            self._finished.add((entry[2], entry[3], entry[4]))
        elif kind in ("register", "start"):
            self._lives.add((entry[2], entry[3]))
        elif kind == "rebuilt":
            self._unstored.append((entry[2], entry[3]))
        self._has_head |= kind == "head"

    def fields(self, positions: Sequence[int]) -> dict[str, Any]:
        """Return the fields ``journal_ends`` and ``unstored_rounds`` for the log's first entry."""
        last_rounds, unstored = self._last_rounds, self._unstored
        if last_rounds and not self._has_head:
            unstored = [*unstored, (1, max(last_rounds.values()))]
        ranks = ((*life, position) for life in sorted(self._lives) for position in positions)
        ends = [(*rank, last_rounds.get(rank, 0)) for rank in ranks if rank not in self._finished]
        return {"journal_ends": ends, "unstored_rounds": unstored}


def earlier_store(logs: Logs) -> str:
    """Return a caveat if lives have trained before the first that the store knows of their replicas, or "".
    Their store was lost while no replica could rebuild it, and the next has counted rounds from 1 again."""
    firsts: dict[int, int] = {}
    for entry in logs.heads:
        if entry[0] == "register":
            firsts.setdefault(entry[2], entry[3])
    rounds = [
        next((entry[5] for entry in reversed(journal) if entry[0] in WORK), 1)
        for journal in logs.ranks
        if (life := life_of(journal)) and 0 < life[1] < firsts.get(life[0], 0)
    ]
    return f"not judged: {rounds_text([(1, max(rounds))])} of an earlier, lost store" if rounds else ""
