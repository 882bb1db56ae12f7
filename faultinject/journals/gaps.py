"""Finds what is missing from the per-process event logs (journals), which the checker would not notice.

A killed process may leave a truncated journal, or none. A process that exited normally leaves a complete one.
"""

from collections.abc import Iterable, Iterator, Sequence
from math import inf
from typing import NamedTuple

from faultinject.checker import Entry

from .causes import LINEAGE_FIELD, WITHOUT_LIFE
from .merge import Logs
from .reboots import Life
from .scratch import Facts

NO_LAUNCHER = "no launcher has logged how lives ended, so blast_radius was not judged"
NO_SHARD = "has a journal without its 'shard' of a listed checkpoint, whose state was not judged"
WITHOUT_POSITION = (*WITHOUT_LIFE, "start", "shrunk", "grows")
STATES = ("initial", "installed", "applied")
Rank = tuple[int, int, int]  # replica, incarnation and position


class Gaps(NamedTuple):
    """Lists gaps in the processes' event logs: definite ones in ``missing``, possible ones in ``caveats``."""

    missing: list[str]
    caveats: list[str]


def find_gaps(logs: Logs, positions: Sequence[int]) -> Gaps:
    """Return what the ranks' journals lack, given the lives that the store and the launcher have logged."""
    states = _States(logs.scratch.facts())
    holes = {hole for journal in logs.ranks for hole in _holes(states.noting(journal))}
    held, finished = states.held, states.finished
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
    unsaved = {rank for rank in _without_shard(logs, positions, states.shards) if rank not in silent}
    missing = [
        *_line(lost, "has no journal, although its life ended well"),
        *_line(skipped, "ended with a state that its journal never reaches"),
        *_line((rank for rank in unsaved if rank[:2] in ended_well), NO_SHARD),
    ]
    if held and not logs.heads:
        missing.append("the store's log is empty, so no round can be judged")
    for kind in ("start", "parts", "resources"):
        lacking = (rank for each, rank in holes if each == kind)
        missing += _line(lacking, f"has a journal that lacks a '{kind}' entry")
    caveats = [
        *_line(silent - lost, "has no journal: it was killed early, or its journal is lost"),
        *_line(set(unfinished) - silent, "has a journal that ends before the job does"),
        *_line((rank for rank in unsaved if rank[:2] not in ended_well), f"{NO_SHARD}: it may be cut off"),
        *_line(newest - exited if logs.launched else (), "has no end in the launcher's journal"),
    ]
    return Gaps(missing, caveats if logs.launched else [*caveats, NO_LAUNCHER])


class _States:
    """Notes the states that the ranks' journals show, while these are read for another purpose.

    held, finished:  by rank the last lineage that it held, and its lineage at a normal exit, if any
    shards:          has "STEP/POSITION" for each shard that was written
    """

    def __init__(self, shards: Facts) -> None:
        self.held: dict[Rank, str] = {}
        self.finished: dict[Rank, str] = {}
        self.shards = shards

    def noting(self, journal: Iterable[Entry]) -> Iterator[Entry]:
        for entry in journal:
            kind = entry[0]
            if kind not in WITHOUT_POSITION:
                rank = entry[2], entry[3], entry[4]
                self.held.setdefault(rank, "")
                if kind == "over":
                    self.finished[rank] = entry[6]
                elif kind == "shard":
                    self.shards.add(f"{entry[6]}/{entry[4]}", True)
                elif kind in LINEAGE_FIELD:
                    self.held[rank] = entry[LINEAGE_FIELD[kind]]
            yield entry


def _holes(journal: Iterable[Entry]) -> Iterator[tuple[str, Rank]]:
    """Yield (kind, rank) for each entry that is missing from ``journal``. An entry counts as missing only if
    a later entry requires it, so a journal that is merely cut off has no holes."""
    started: set[Life] = set()
    with_parts: set[Rank] = set()
    before: dict[Rank, str] = {}  # several processes may have appended to one file
    for entry in journal:
        kind = entry[0]
        if kind == "start":
            started.add((entry[2], entry[3]))
        if kind in WITHOUT_POSITION:
            continue
        rank = entry[2], entry[3], entry[4]
        if kind == "audit" and entry[7]:
            with_parts.add(rank)
        if rank[2] == 0 and rank[:2] not in started:
            yield "start", rank
        if kind in STATES and rank in with_parts and before[rank] != "parts":
            yield "parts", rank
        if kind != "resources" and before.get(rank) == "applied":
            yield "resources", rank
        before[rank] = kind


def _without_shard(logs: Logs, positions: Sequence[int], written: Facts) -> Iterator[Rank]:
    """Yield the ranks whose ``shard`` entry for a listed checkpoint is missing from all journals.

    Each rank is named by the life that listed the checkpoint in the store, and by the shard's position. A
    shard is logged before its checkpoint is listed, but a failing machine may lose the end of a journal.
    """
    first_step = inf  # that this run has committed; it may have inherited the checkpoints of others
    listed: list[int] = []
    is_recovering = False
    for entry in logs.heads:
        if entry[0] == "head":
            is_recovering = entry[5] == "recovering"
        if entry[0] == "head" and entry[7] and entry[7]["outcome"] == "committed":
            first_step = min(first_step, entry[7]["step_after"])
        elif entry[0] == "listed":
            _, _, steps, by = entry
            if is_recovering:  # a search has found it after its writer's death; its restored state is judged
                listed = steps
            for step in (step for step in steps if by and step >= first_step and step not in listed):
                yield from ((by[0], by[1], at) for at in positions if not written.get(f"{step}/{at}"))
            listed = steps


def _line(found: Iterable[tuple[int, ...]], text: str) -> Iterator[str]:
    """Yield one message: the name of the first life or rank in ``found``, then ``text``, then the number of
    the others. Yield nothing if ``found`` is empty."""
    if every := sorted(found):
        replica, incarnation, *position = every[0]
        name = f"{replica}.{incarnation}" + (f" rank {position[0]}" if position else "")
        yield f"{name} {text}" + (f" (and so with {len(every) - 1} more)" if len(every) > 1 else "")
