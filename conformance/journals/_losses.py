"""Finds what failed hosts and an emptied store may have taken from a job's logs (``checker/_lost.py``)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from conformance.checker import Entry
from conformance.checker._lost import rounds_text
from conformance.checker.run import WORK

from .causes import life_of
from .merge import Logs


def losses(entries: Iterable[Entry], positions: Sequence[int]) -> dict[str, Any]:
    """Return the fields ``journal_ends`` and ``unstored_rounds`` for the first entry of a merged log."""
    last_rounds: dict[tuple[int, int, int], int] = {}
    finished = set()
    lives = set()
    unstored = []
    has_head = False
    for entry in entries:
        kind = entry[0]
        if kind in WORK:
            rank = entry[2], entry[3], entry[4]
            last_rounds[rank] = max(entry[5], last_rounds.get(rank, 0))
        elif kind == "over":
            finished.add((entry[2], entry[3], entry[4]))
        elif kind in ("register", "start"):
            lives.add((entry[2], entry[3]))
        elif kind == "rebuilt":
            unstored.append((entry[2], entry[3]))
        has_head |= kind == "head"
    if last_rounds and not has_head:
        unstored.append((1, max(last_rounds.values())))
    ranks = ((*life, position) for life in sorted(lives) for position in positions)
    ends = [(*rank, last_rounds.get(rank, 0)) for rank in ranks if rank not in finished]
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
