"""Finds what is missing from the per-process event logs (journals), which the checker would not notice.

A killed process may leave a truncated journal, or none. A process that exited normally leaves a complete one.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from conformance.checker import Entry

from .causes import LINEAGE_FIELD, WITHOUT_LIFE
from .merge import Logs
from .reboots import Life

NO_LAUNCHER = "no launcher has logged how lives ended, so blast_radius was not judged"
Rank = tuple[int, int, int]  # replica, incarnation and position


class Gaps(NamedTuple):
    """Lists gaps in the processes' event logs: definite ones in ``missing``, possible ones in ``caveats``."""

    missing: list[str]
    caveats: list[str]


def find_gaps(logs: Logs, positions: Sequence[int]) -> Gaps:
    """Return what the ranks' journals lack, given the lives that the store and the launcher have logged."""
    held, finished = _states(entry for journal in logs.ranks for entry in journal)
    lives: list[Life] = []
    is_final = False
    for entry in logs.heads:
        if entry[0] == "register":
            lives.append((entry[2], entry[3]))
        elif entry[0] in ("final", "goes_on"):
            is_final = entry[0] == "final"
    exited = {(e[2], e[3]) for e in logs.launcher if e[0] == "exit"}
    failed = {(e[2], e[3]) for e in logs.launcher if e[0] != "exit" or e[5]}
    ended_well = exited - failed
    newest = set(dict(lives).items())
    ranks = [(*life, position) for life in lives for position in positions]
    silent = {rank for rank in ranks if rank not in held}
    lost = {rank for rank in silent if rank[:2] in ended_well}
    skipped = [rank for rank, lineage in finished.items() if held[rank] != lineage]
    unfinished = [r for r in ranks if is_final and r[:2] in newest & ended_well and r not in finished]
    missing = [
        *_line(lost, "has no journal, although its life ended well"),
        *_line(skipped, "ended with a state that its journal never reaches"),
    ]
    caveats = [
        *_line(silent - lost, "has no journal: it was killed early, or its journal is lost"),
        *_line(set(unfinished) - silent, "has a journal that ends before the job does"),
        *_line(newest - exited if logs.launched else (), "has no end in the launcher's journal"),
    ]
    return Gaps(missing, caveats if logs.launched else [*caveats, NO_LAUNCHER])


def _states(entries: Iterable[Entry]) -> tuple[dict[Rank, str], dict[Rank, str]]:
    """Return two maps by rank: the last lineage that it held, and its lineage at a normal exit, if any."""
    held: dict[Rank, str] = {}
    finished: dict[Rank, str] = {}
    for entry in entries:
        kind = entry[0]
        if kind in (*WITHOUT_LIFE, "start", "shrunk", "grows"):  # these name no position
            continue
        rank = entry[2], entry[3], entry[4]
        held.setdefault(rank, "")
        if kind == "over":
            finished[rank] = entry[6]
        elif kind in LINEAGE_FIELD and kind != "shard":
            held[rank] = entry[LINEAGE_FIELD[kind]]
    return held, finished


def _line(found: Iterable[tuple[int, ...]], text: str) -> Iterator[str]:
    """Yield one message: the name of the first life or rank in ``found``, then ``text``, then the number of
    the others. Yield nothing if ``found`` is empty."""
    if every := sorted(found):
        replica, incarnation, *position = every[0]
        name = f"{replica}.{incarnation}" + (f" rank {position[0]}" if position else "")
        yield f"{name} {text}" + (f" (and so with {len(every) - 1} more)" if len(every) > 1 else "")
