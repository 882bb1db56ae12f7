"""Finds the entries of the store's log between which each entry of a rank must lie in a correct run.

| entry of a rank                              | after                 | before                      |
|----------------------------------------------|-----------------------|-----------------------------|
| any                                          | its life registered   | its life's exit             |
| computed, reused                             | the round was opened  | the round's commit, if any  |
| dropped                                      | the round was opened  |                             |
| applied, installed, shard                    | the state's commit    |                             |
| over                                         | the job ended         | the job was extended        |
| reaches the state promised for a rollback    |                       | the rollback                |
| leaves that state                            | the rollback          |                             |

The checker relies on no other order between processes. A cause that is missing sets no bound: the checker
reports such an entry wherever it lies.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise
from math import inf
from typing import Final

from conformance.checker import Entry

from .kills import is_presumed
from .reboots import Life

WITHOUT_LIFE: Final = ("fault", "heal")
TRAINED: Final = ("computed", "reused")
LINEAGE_FIELD: Final = {"initial": 6, "installed": 6, "applied": 14, "shard": 7}


def life_of(journal: Sequence[Entry]) -> Life | None:
    """Return the (replica, incarnation) that wrote ``journal``, or None if the process never registered."""
    return next(((e[2], e[3]) for e in journal if e[0] not in WITHOUT_LIFE), None)


class Causes:
    """Indexes the store's log, and the launcher's entries that are on the store's clock, to bound the times
    of ranks' entries."""

    def __init__(self, heads: Sequence[Entry], launcher: Sequence[Entry] = ()) -> None:
        self.registered: dict[Life, float] = {}
        self.succeeded: dict[Life, float] = {}
        self.last_trained: dict[Life, int] = {}  # the last committed round with this contributor
        self._opened: dict[int, Entry] = {}
        self._committed: dict[int, float] = {}
        self._created: dict[str, float] = {}
        self._final: dict[str, tuple[float, float]] = {}
        self._promised: dict[Life, list[tuple[float, str]]] = {}
        self._failed = {(e[2], e[3]): e[1] for e in reversed(launcher)}
        self._exited = {(e[2], e[3]): e[1] for e in launcher if e[0] == "exit" and not is_presumed(e)}
        newest: dict[int, Life] = {}
        final = ""
        for e in heads:
            if e[0] == "head":
                self._add_head(e)
            elif e[0] == "register" and (e[2], e[3]) not in self.registered:
                if e[2] in newest:
                    self.succeeded[newest[e[2]]] = e[1]
                newest[e[2]] = (e[2], e[3])
                self.registered[e[2], e[3]] = e[1]
            elif e[0] == "final":
                final = e[3]
                self._final[final] = self._final.get(final, (e[1], inf))[0], inf
            elif e[0] == "goes_on":
                self._final[final] = self._final[final][0], e[1]

    def _add_head(self, head: Entry) -> None:
        time = head[1]
        closed = head[7]
        rollback = head[9]
        self._opened.setdefault(head[4], head)
        if closed and closed["outcome"] == "committed":
            self._committed.setdefault(closed["round"], time)
            self._created.setdefault(closed["lineage_after"], time)
            opened = self._opened.get(closed["round"])
            for replica, incarnation in opened[8]["contributors"] if opened and opened[8] else ():
                self.last_trained[replica, incarnation] = closed["round"]
        for replica, incarnation, _, lineage in rollback["live"] if rollback else ():
            life = (replica, incarnation)
            if life not in self.succeeded and self._failed.get(life, inf) > time:  # else it may be stale
                self._promised.setdefault(life, []).append((time, lineage))

    def bounds(self, life: Life, journal: Sequence[Entry]) -> tuple[list[float], list[float]]:
        """Return the earliest and the latest possible time of each entry of one process, on the store's
        clock."""
        began = self.registered.get(life, -inf)
        ended = self._exited.get(life, inf)
        lower = []
        upper = []
        for entry in journal:
            after, before = self._bounds_of(entry)
            lower.append(after if entry[0] in WITHOUT_LIFE else max(after, began))
            upper.append(min(before, ended))
        if life in self._promised:
            _bound_by_rollbacks(self._promised[life], journal, lower, upper)
        return lower, upper

    def _bounds_of(self, entry: Entry) -> tuple[float, float]:
        kind = entry[0]
        if kind in LINEAGE_FIELD:
            return self._created.get(entry[LINEAGE_FIELD[kind]], -inf), inf
        if (kind in TRAINED or kind == "dropped") and entry[5] in self._opened:
            return self._opened[entry[5]][1], self._committed.get(entry[5], inf) if kind in TRAINED else inf
        if kind == "over" and entry[6] in self._final:
            return self._final[entry[6]]
        return -inf, inf


def with_own_order(lower: list[float], upper: list[float]) -> tuple[list[float], list[float]]:
    """Tighten the bounds by the order of the journal: an entry also follows the causes of earlier entries,
    and precedes the effects of later ones."""
    return list(accumulate(lower, max)), list(accumulate(reversed(upper), min))[::-1]


def _bound_by_rollbacks(
    promised: list[tuple[float, str]], journal: Sequence[Entry], lower: list[float], upper: list[float]
) -> None:
    """Tighten ``lower`` and ``upper`` in place: a rank holds the state that it promised for a rollback at the
    time of that rollback.

    A rank may hold one state several times. The bounds are valid whichever of these times the promise meant.
    """
    after, before = with_own_order(lower, [*upper, inf])
    changes = [i for i, e in enumerate(journal) if e[0] in LINEAGE_FIELD and e[0] != "shard"]
    held: dict[str, list[tuple[int, int]]] = {}
    for reached, left in pairwise([*changes, len(journal)]):
        held.setdefault(journal[reached][LINEAGE_FIELD[journal[reached][0]]], []).append((reached, left))
    for time, lineage in promised:
        if possible := [(i, j) for i, j in held.get(lineage, ()) if after[i] < time < before[j]]:
            reached = possible[0][0]
            left = possible[-1][1]
            if journal[reached][0] != "initial":  # which is held before it is logged
                upper[reached] = min(upper[reached], time)
            if left < len(journal):
                lower[left] = max(lower[left], time)
