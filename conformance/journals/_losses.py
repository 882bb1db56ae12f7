"""Finds what failed hosts and an emptied store may have taken from a job's logs (``checker/_lost.py``)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Any

from conformance.checker import Entry
from conformance.checker._lost import rounds_text
from conformance.checker.run import WORK

from .causes import life_of
from .merge import Logs
from .reboots import Life
from .scratch import Log, first_time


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


def drop_earlier_stores(logs: Logs, starts: Sequence[int | None]) -> None:
    """Remove from ``logs`` what was written under a store that was lost while no replica could rebuild it.

    The next store has numbered incarnations and rounds from 1 again, whereas the launcher has counted on.
    ``starts`` has the launcher's count for each of ``logs.ranks``, if it is known.
    """
    written: list[tuple[Life | None, int | None, Log]] = [
        (life_of(journal), start, journal) for start, journal in zip(starts, logs.ranks, strict=True)
    ]
    known = sorted({(life[0], start, life[1]) for life, start, _ in written if life and start is not None})
    first_starts = {
        replica: start
        for (other, _, earlier), (replica, start, incarnation) in pairwise(known)
        if replica == other and incarnation <= earlier
    }
    if not (first_starts and logs.heads):
        return
    logs.ranks = []
    last_round = 1
    for life, start, journal in written:
        if life and start is not None and start < first_starts.get(life[0], 0):
            last_round = max(last_round, next((e[5] for e in reversed(journal) if e[0] in WORK), 0))
        else:
            logs.ranks.append(journal)
    logs.launcher = _since_renumbering(logs.launcher)
    if len(logs.store_clocks | logs.launcher_clocks) == 1:
        began_s = first_time(logs.heads)
        logs.launcher = [e for e in logs.launcher if e[1] >= began_s or e[2] not in first_starts]
    logs.caveats.append(f"not judged: {rounds_text([(1, last_round)])} of an earlier store, which was lost")


def _since_renumbering(launcher: list[Entry]) -> list[Entry]:
    kept: list[Entry] = []
    exited: dict[int, int] = {}  # the last incarnation of each replica that has
    for entry in launcher:
        kind, _, replica, incarnation, *_ = entry
        if incarnation <= exited.get(replica, 0):
            kept = [each for each in kept if each[2] != replica]
            del exited[replica]
        if kind == "exit":
            exited[replica] = incarnation
        kept.append(entry)
    return kept
