"""Bounds the time of each log entry of a rank by the events in the store's log that must precede it (its
*causes*) and follow it in a correct run. This orders logs that were written on different clocks.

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

from collections.abc import Iterable, Iterator, Sequence
from math import inf
from typing import Final

from faultinject.checker import Entry

from .kills import is_presumed
from .reboots import Life
from .scratch import Log, Scratch

WITHOUT_LIFE: Final = ("fault", "heal")
TRAINED: Final = ("computed", "reused")
LINEAGE_FIELD: Final = {"initial": 6, "installed": 6, "applied": 14, "shard": 7}


def life_of(journal: Log) -> Life | None:
    """Return the (replica, incarnation) that wrote ``journal``, or None if the process never registered."""
    return next(((e[2], e[3]) for e in journal if e[0] not in WITHOUT_LIFE), None)


class Causes:
    """Computes the earliest and latest possible time of each entry of a rank. The bounds come from the
    store's log, and from those entries of the launcher that are on the store's clock."""

    def __init__(self, scratch: Scratch, heads: Iterable[Entry], launcher: Sequence[Entry] = ()) -> None:
        self.registered: dict[Life, float] = {}
        self.succeeded: dict[Life, float] = {}
        self._opened = scratch.facts()  # times by round
        self._committed = scratch.facts()  # times by round
        self._created = scratch.facts()  # times by lineage
        self._final: dict[str, tuple[float, float]] = {}
        self._promised: dict[Life, list[tuple[float, str]]] = {}
        self._failed = {(e[2], e[3]): e[1] for e in reversed(launcher)}
        self._exited = {(e[2], e[3]): e[1] for e in launcher if e[0] == "exit" and not is_presumed(e)}
        newest: dict[int, Life] = {}
        final = ""
        head_s = -inf
        is_rebuilding = False  # the lives of a rebuilt head have registered at any time since the last head
        for e in heads:
            if e[0] == "head":
                self._add_head(e)
                head_s, is_rebuilding = e[1], False
            elif e[0] == "rebuilt":
                is_rebuilding = True
            elif e[0] == "register" and (e[2], e[3]) not in self.registered:
                if e[2] in newest:
                    self.succeeded[newest[e[2]]] = e[1]
                newest[e[2]] = (e[2], e[3])
                self.registered[e[2], e[3]] = head_s if is_rebuilding else e[1]
            elif e[0] == "final":
                final = e[3]
                self._final[final] = self._final.get(final, (e[1], inf))[0], inf
            elif e[0] == "goes_on":
                self._final[final] = self._final[final][0], e[1]

    def _add_head(self, head: Entry) -> None:
        time = head[1]
        closed = head[7]
        rollback = head[9]
        self._opened.add(head[4], time)
        if closed and closed["outcome"] == "committed":
            self._committed.add(closed["round"], time)
            self._created.add(closed["lineage_after"], time)
        for replica, incarnation, _, lineage in rollback["live"] if rollback else ():
            life = (replica, incarnation)
            if life not in self.succeeded and self._failed.get(life, inf) > time:  # else it may be stale
                self._promised.setdefault(life, []).append((time, lineage))

    def bounds(self, life: Life, journal: Log) -> Iterator[tuple[Entry, float, float]]:
        """Yield each entry of one process with its earliest and latest possible time on the store's clock."""
        lowers, uppers = _bounds_by_rollbacks(self._promised.get(life, []), self._own_bounds(life, journal))
        for i, (entry, lower, upper) in enumerate(self._own_bounds(life, journal)):
            yield entry, max(lower, lowers.get(i, -inf)), min(upper, uppers.get(i, inf))

    def _own_bounds(self, life: Life, journal: Log) -> Iterator[tuple[Entry, float, float]]:
        began = self.registered.get(life, -inf)
        ended = self._exited.get(life, inf)
        for entry in journal:
            after, before = self._bounds_of(entry)
            yield entry, after if entry[0] in WITHOUT_LIFE else max(after, began), min(before, ended)

    def _bounds_of(self, entry: Entry) -> tuple[float, float]:
        kind = entry[0]
        if kind in LINEAGE_FIELD:
            return self._created.get(entry[LINEAGE_FIELD[kind]], -inf), inf
        if (kind in TRAINED or kind == "dropped") and (opened := self._opened.get(entry[5])) is not None:
            return opened, self._committed.get(entry[5], inf) if kind in TRAINED else inf
        if kind == "over" and entry[6] in self._final:
            return self._final[entry[6]]
        return -inf, inf


def _bounds_by_rollbacks(
    promised: list[tuple[float, str]], bounded: Iterable[tuple[Entry, float, float]]
) -> tuple[dict[int, float], dict[int, float]]:
    """Return the lower and upper bounds that rollbacks put on the times of a rank's entries, by entry index.
    ``promised`` has the time of each rollback and the lineage that the rank's replica reported for it. The
    rank must have reached that state before the rollback, and left it only afterwards.

    If the rank held that state several times, the bounds are valid whichever time the report refers to.
    """
    held: dict[str, list[list[int]]] = {lineage: [] for _, lineage in promised}  # entries that reach, leave
    initial = set()
    first_after = {time: inf for time, _ in promised}  # the first entry that must follow each rollback
    last_before = {time: -1 for time, _ in promised}  # the last one that must precede it
    present = [0, 0]
    for i, (entry, lower, upper) in enumerate(bounded if promised else ()):
        if entry[0] in LINEAGE_FIELD and entry[0] != "shard":
            present = [i, i]
            held.get(entry[LINEAGE_FIELD[entry[0]]], []).append(present)
            if entry[0] == "initial":
                initial.add(i)
        present[1] = i + 1
        for time in first_after:
            if lower >= time:
                first_after[time] = min(first_after[time], i)
            if upper <= time:
                last_before[time] = i
    lowers: dict[int, float] = {}
    uppers: dict[int, float] = {}
    for time, lineage in promised:
        if possible := [(i, j) for i, j in held[lineage] if i < first_after[time] and j > last_before[time]]:
            reached = possible[0][0]
            left = possible[-1][1]
            if reached not in initial:  # which is held before it is logged
                uppers[reached] = min(uppers.get(reached, inf), time)
            lowers[left] = max(lowers.get(left, -inf), time)
    return lowers, uppers
