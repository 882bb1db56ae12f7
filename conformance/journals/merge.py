"""Merges the logs of a job's processes, whose clocks may differ, into one order.

| clocks                                 | order                            | not judged                    |
|----------------------------------------|----------------------------------|-------------------------------|
| one                                    | by time                          |                               |
| several; store and launcher share one  | by causes and measured durations | what a clock offset explains  |
| otherwise, as with etcd                | by causes                        | also all time limits          |

Only times change. Each process's entries keep their content and their order, and so does the store's log.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, pairwise
from math import inf
from operator import itemgetter
from typing import Final, NamedTuple

from conformance.checker import Entry, corrupt
from conformance.checker.faults import touched
from ftruntime.log.clock_names import UNKNOWN
from ftruntime.protocol.errors import ConfigError

from .causes import TRAINED, WITHOUT_LIFE, Causes, life_of
from .placement import TICK_S, Conflict, causal_times, earliest_times, fits
from .reboots import Life, join_boots

SAME_CLOCK_S: Final = 0.1  # unrecorded clocks that all agree so closely are taken for one
MARGIN_S: Final = 600.0  # a fault that is noted further outside the job has the time of another clock
SEVERAL: Final = (
    "several clocks: ordered by causality; not judged: a correct action that came too early or too late by "
    "an amount that a clock offset explains"
)
UNTIMED: Final = (
    "ordered by causality alone; not judged: time limits (progress, convergence, stalls), and whether a "
    "correct action came too early or too late"
)
Processes = list[tuple[Life, list[Entry]]]
_time = itemgetter(1)


@dataclass
class Logs:
    """The logs of one job, each in the order in which it was written.

    ``noted`` holds the faults that somebody recorded, on the launcher's clock or else on the store's.
    ``store_clocks`` is empty for etcd, where each head has the wall-clock time of its writer.
    """

    heads: list[Entry]
    ranks: list[list[Entry]]
    launcher: list[Entry]
    noted: list[Entry]
    store_clocks: frozenset[str]
    rank_clocks: frozenset[str]
    launcher_clocks: frozenset[str]

    @property
    def launched(self) -> bool:
        return bool(self.launcher) or self.launcher_clocks != {UNKNOWN}


class Merged(NamedTuple):
    """The entries of all logs in one order.

    ``timed`` says whether differences of their times are real durations. ``caveats`` are lines to print with
    the verdict.
    """

    entries: list[Entry]
    timed: bool
    caveats: list[str]


def merge(logs: Logs) -> Merged:
    """Merge ``logs`` into one order, changing the times of their entries in place.

    Raises ConfigError for noted faults that cannot be placed.
    """
    rebooted = bool(logs.store_clocks) and join_boots(logs.heads, logs.ranks, logs.launcher, logs.noted)
    processes = [process for journal in logs.ranks for process in _processes(journal)]
    if not logs.heads or _has_one_clock(logs, processes):
        return Merged(sorted(chain(*logs.ranks, logs.launcher, logs.heads, logs.noted), key=_time), True, [])
    if not logs.store_clocks:
        return _by_causes(logs, processes, "etcd's history has the wall clocks of its writers")
    if logs.launched and logs.launcher_clocks != logs.store_clocks:
        return _by_causes(logs, processes, "launcher and store had different clocks")
    for before, head in pairwise(logs.heads):
        head[1] = max(head[1], before[1])
    causes = Causes(logs.heads, logs.launcher)
    placed = [earliest_times(life, journal, causes) for life, journal in processes]
    conflict = max((found for _, found in placed if found), key=itemgetter(0), default=None)
    if conflict and (rebooted or len(logs.store_clocks) > 1):
        return _by_causes(logs, processes, "the store's clock changed and disagrees with those of ranks")
    for (_, journal), (times, _) in zip(processes, placed, strict=True):
        _set_times(journal, times, logs.heads[0][1])
    entries = sorted(chain(*(journal for _, journal in processes), logs.launcher, logs.heads), key=_time)
    _refuse_foreign(logs.noted, entries[0][1], entries[-1][1])
    caveats = [SEVERAL, *([_explain(conflict)] if conflict else []), *_cut_short(processes, causes)]
    if any(entry[0] == "fault" and entry[2].get("kind") in corrupt.KINDS for entry in logs.noted):
        caveats.append("a noted corruption has no exact place among its rank's entries: equality may fail")
    return Merged(sorted(logs.noted + entries, key=_time), True, caveats)


def _processes(journal: list[Entry]) -> Iterator[tuple[Life, list[Entry]]]:
    """Split a journal by process, since processes on different machines may have appended to one file. A
    process that never registered is omitted."""
    life = life_of(journal)
    first = 0
    if life is None:
        return
    for i, entry in enumerate(journal):
        if entry[0] not in WITHOUT_LIFE and entry[3] != life[1]:
            yield life, journal[first:i]
            life = (entry[2], entry[3])
            first = i
    yield life, journal[first:]


def _has_one_clock(logs: Logs, processes: Processes) -> bool:
    clocks = logs.store_clocks | logs.rank_clocks | (logs.launcher_clocks if logs.launched else frozenset())
    if len(clocks - {UNKNOWN}) > 1:
        return False
    if logs.store_clocks and UNKNOWN not in clocks:
        return True
    causes = Causes(logs.heads, logs.launcher)
    tolerance_s = SAME_CLOCK_S if logs.store_clocks else 0.0
    steady = all(before[1] <= head[1] for before, head in pairwise(logs.heads))
    return steady and all(fits(life, journal, causes, tolerance_s) for life, journal in processes)


def _set_times(journal: list[Entry], times: list[float], default_s: float) -> None:
    for entry, time in zip(journal, times, strict=True):
        entry[1] = default_s if time == -inf else time


# -- without a steady clock ----------------------------------------------------------------------


def _by_causes(logs: Logs, processes: Processes, reason: str) -> Merged:
    shared = logs.store_clocks and (not logs.launched or logs.store_clocks == logs.launcher_clocks)
    references = [(entry[1], entry) for entry in chain(logs.launcher, logs.heads if shared else ())]
    gaps = [head[1] - before[1] for before, head in pairwise(logs.heads)]
    for (before, head), gap_s in zip(pairwise(logs.heads), gaps, strict=True):
        head[1] = before[1] + min(max(gap_s, 8 * TICK_S), MARGIN_S)
    causes = Causes(logs.heads)
    for life, journal in processes:
        _set_times(journal, causal_times(life, journal, causes), logs.heads[0][1])
    _place_exits(logs, processes, causes)
    _place_noted(logs.noted, sorted(references, key=itemgetter(0)), causes)
    entries = chain(*(journal for _, journal in processes), logs.noted, logs.launcher, logs.heads)
    caveats = [f"{reason}: {UNTIMED}", *_cut_short(processes, causes)]
    if logs.noted:
        caveats.append("the times of noted faults are estimates: a violation near one may be its effect")
    return Merged(sorted(entries, key=_time), False, caveats)


def _place_exits(logs: Logs, processes: Processes, causes: Causes) -> None:
    """Place each of the launcher's entries directly after the last entry of its life.

    A life that exits in order to grow is placed later, because it first waits for a plan without it and does
    not log that wait.
    """
    last = dict(causes.registered)
    end_s = logs.heads[-1][1]
    crashed = {(entry[2], entry[3]) for entry in logs.launcher if entry[0] == "crash"}
    for life, journal in processes:
        last[life] = max(last.get(life, -inf), journal[-1][1])
        if life not in crashed and any(entry[0] == "grows" for entry in journal):
            last[life] = max(last[life], min(causes.succeeded.get(life, inf) - 2 * TICK_S, end_s))
    for entry in logs.launcher:
        entry[1] = last.get((entry[2], entry[3]), float(end_s)) + TICK_S


def _place_noted(noted: list[Entry], references: list[tuple[float, Entry]], causes: Causes) -> None:
    """Estimate the times of noted faults from ``references``: placed entries of the same clock, each with its
    time as written.

    A fault keeps its distance to the end of the life that it hit, or else to the next reference.
    """
    if noted and not references:
        raise ConfigError("no other log has the clock of faults.jsonl: move that file away to judge the rest")
    ends: dict[int, list[tuple[float, Entry]]] = {}
    for written_s, entry in references:
        if entry[0] in ("crash", "exit"):
            ends.setdefault(entry[2], []).append((written_s, entry))
    for entry in noted:
        times = []
        for replica in touched(entry[2]) if entry[0] in WITHOUT_LIFE else (entry[2],):
            own = ends.get(replica, [])
            if (i := bisect_left(own, entry[1], key=itemgetter(0))) < len(own):
                written_s, end = own[i]
                began_s = causes.registered.get((end[2], end[3]), -inf)
                times.append(max(began_s, end[1] + entry[1] - written_s))
        i = min(bisect_left(references, entry[1], key=itemgetter(0)), len(references) - 1)
        entry[1] = min(times, default=references[i][1][1] + entry[1] - references[i][0])


# -- what cannot be judged -----------------------------------------------------------------------


def _refuse_foreign(noted: list[Entry], began_s: float, ended_s: float) -> None:
    for entry in noted:
        outside_s = max(began_s - entry[1], entry[1] - ended_s)
        if entry[0] == "fault" and outside_s > MARGIN_S:
            raise ConfigError(
                f"faults.jsonl has a {entry[2].get('kind')} {outside_s:,.0f} s outside the job: "
                "take time.monotonic() on the launcher's machine"
            )


def _explain(conflict: Conflict) -> str:
    early, late = (
        f"'{e[0]}'" + (f" of round {e[5]}" if e[0] in (*TRAINED, "applied", "dropped") else "")
        for e in (conflict.early, conflict.late)
    )
    entry = conflict.early
    position = 0 if entry[0] in ("start", "shrunk", "grows") else entry[4]
    return (
        f"no clock offset explains {entry[2]}.{entry[3]} rank {position}: its {early} came too early or its "
        f"{late} too late, by {conflict.seconds:.3f} s, unless a machine's clock jumped"
    )


def _cut_short(processes: Processes, causes: Causes) -> Iterator[str]:
    """Yield a caveat if a journal ends before the last round that its life trained. Journals are not synced,
    so a machine that fails may lose their ends."""
    short = causes.last_trained.keys() - {life for life, _ in processes}
    for life, journal in processes:
        last = next((e[5] for e in reversed(journal) if e[0] in (*TRAINED, "applied")), -1)
        if last < causes.last_trained.get(life, -1):
            short.add(life)
    if short:
        life = min(short)
        more = f" (and of {len(short) - 1} more lives)" if len(short) > 1 else ""
        yield (
            f"a journal of {life[0]}.{life[1]}{more} ends before its round {causes.last_trained[life]}: if "
            "its machine failed or did not share the folder, exactly_once and gradient cannot be judged there"
        )
