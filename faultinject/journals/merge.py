"""Merges the logs of a job's processes, whose clocks may differ, into one order.

| clocks                                 | order                            | not judged                    |
|----------------------------------------|----------------------------------|-------------------------------|
| one                                    | by time                          |                               |
| several; store and launcher share one  | by causes and measured durations | what a clock offset explains  |
| otherwise, as with etcd                | by causes                        | also all time limits          |

Only times change. Each process's entries keep their content and their order, and so does the store's log.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import cache
from itertools import accumulate, groupby, pairwise
from math import inf
from operator import itemgetter
from typing import Final, NamedTuple

from faultinject.checker import Entry, corrupt
from faultinject.checker.faults import touched
from ftruntime.log.clock_names import UNKNOWN
from ftruntime.protocol.errors import ConfigError

from .causes import TRAINED, WITHOUT_LIFE, Causes, life_of
from .placement import TICK_S, Conflict, causal_times, fits, place
from .reboots import Life, join_boots
from .scratch import Log, Scratch, first_time, last_time, set_times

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
Processes = list[tuple[Life, Log]]
_time = itemgetter(1)


@dataclass
class Logs:
    """The logs of one job, each in the order in which it was written.

    ``noted`` holds the faults from faults.jsonl, timed on the launcher's clock or else on the store's clock.
    ``store_clocks`` is empty for etcd, where each head has the wall-clock time of its writer.
    """

    heads: Log
    ranks: list[Log]
    launcher: list[Entry]
    noted: list[Entry]
    store_clocks: frozenset[str]
    rank_clocks: frozenset[str]
    launcher_clocks: frozenset[str]
    scratch: Scratch = field(default_factory=Scratch)
    caveats: list[str] = field(default_factory=list)  # on what was left out

    @property
    def launched(self) -> bool:
        return bool(self.launcher) or self.launcher_clocks != {UNKNOWN}


class Merged(NamedTuple):
    """The entries of all logs in one order.

    ``timed`` says whether differences of their times are real durations. ``caveats`` are lines to print with
    the verdict.
    """

    entries: Log
    timed: bool
    caveats: list[str]


def merge(logs: Logs) -> Merged:
    """Merge ``logs`` into one order, changing the times of their entries in place.

    Raises ConfigError if the faults in faults.jsonl share their clock with no other log.
    """
    rebooted = bool(logs.store_clocks) and join_boots(logs.heads, logs.ranks, logs.launcher, logs.noted)
    scratch = logs.scratch
    read_processes = cache(lambda: [each for journal in logs.ranks for each in _processes(scratch, journal)])
    if not logs.heads or _has_one_clock(logs, read_processes):
        return Merged(scratch.by_time(*logs.ranks, logs.launcher, logs.heads, logs.noted), True, [])
    processes = read_processes()
    if not logs.store_clocks:
        return _by_causes(logs, processes, "etcd's history has the wall clocks of its writers")
    if logs.launched and logs.launcher_clocks != logs.store_clocks:
        return _by_causes(logs, processes, "launcher and store had different clocks")
    set_times(logs.heads, accumulate(map(_time, logs.heads), max))
    causes = Causes(scratch, logs.heads, logs.launcher)
    conflicts = [place(scratch, life, journal, causes, first_time(logs.heads)) for life, journal in processes]
    conflict = max(filter(None, conflicts), key=itemgetter(0), default=None)
    if conflict and (rebooted or len(logs.store_clocks) > 1):
        return _by_causes(logs, processes, "the store's clock changed and disagrees with those of ranks")
    placed: list[Log] = [*(journal for _, journal in processes), logs.launcher, logs.heads]
    began_s = min(first_time(log) for log in placed if log)
    _refuse_foreign(logs.noted, began_s, max(last_time(log) for log in placed if log))
    caveats = [SEVERAL, *([_explain(conflict)] if conflict else [])]
    if any(entry[0] == "fault" and entry[2].get("kind") in corrupt.KINDS for entry in logs.noted):
        caveats.append("a noted corruption has no exact place among its rank's entries: equality may fail")
    return Merged(scratch.by_time(logs.noted, *placed), True, caveats)


def _processes(scratch: Scratch, journal: Log) -> Processes:
    """Split a journal by process, since processes on different machines may have appended to one file. A
    process that never registered is omitted."""
    if (life := life_of(journal)) is None:
        return []
    if all(entry[0] in WITHOUT_LIFE or entry[3] == life[1] for entry in journal):
        return [(life, journal)]
    writer: Life = life

    def writer_of(entry: Entry) -> Life:
        nonlocal writer
        if entry[0] not in WITHOUT_LIFE:
            writer = entry[2], entry[3]
        return writer

    return [(life, scratch.spool(entries)) for life, entries in groupby(journal, writer_of)]


def _has_one_clock(logs: Logs, read_processes: Callable[[], Processes]) -> bool:
    clocks = logs.store_clocks | logs.rank_clocks | (logs.launcher_clocks if logs.launched else frozenset())
    if len(clocks - {UNKNOWN}) > 1:
        return False
    if logs.store_clocks and UNKNOWN not in clocks:
        return True
    causes = Causes(logs.scratch, logs.heads, logs.launcher)
    tolerance_s = SAME_CLOCK_S if logs.store_clocks else 0.0
    steady = all(before[1] <= head[1] for before, head in pairwise(logs.heads))
    return steady and all(fits(life, journal, causes, tolerance_s) for life, journal in read_processes())


# -- without a steady clock ----------------------------------------------------------------------


def _by_causes(logs: Logs, processes: Processes, reason: str) -> Merged:
    shared = logs.store_clocks and (not logs.launched or logs.store_clocks == logs.launcher_clocks)
    written = logs.scratch.spool(head[:2] for head in logs.heads)
    gaps = (min(max(head[1] - before[1], 8 * TICK_S), MARGIN_S) for before, head in pairwise(written))
    set_times(logs.heads, accumulate(gaps, initial=first_time(written)))
    references = [(entry[1], entry) for entry in logs.launcher]
    if shared:
        references += _nearest_heads(logs.noted, zip(map(_time, written), logs.heads, strict=True))
    causes = Causes(logs.scratch, logs.heads)
    for life, journal in processes:
        set_times(journal, causal_times(life, journal, causes, first_time(logs.heads)))
    _place_exits(logs, processes, causes)
    _place_noted(logs.noted, sorted(references, key=itemgetter(0)), causes)
    placed = *(journal for _, journal in processes), logs.noted, logs.launcher, logs.heads
    caveats = [f"{reason}: {UNTIMED}"]
    if logs.noted:
        caveats.append("the times of noted faults are estimates: a violation near one may be its effect")
    return Merged(logs.scratch.by_time(*placed), False, caveats)


def _nearest_heads(noted: list[Entry], heads: Iterator[tuple[float, Entry]]) -> list[tuple[float, Entry]]:
    """Return the log entries by which to align the times of the user-recorded faults ``noted``: the first
    head after each fault, and the last head. Each is an (original time, entry) pair."""
    times = sorted(map(_time, noted))
    following: dict[int, tuple[float, Entry]] = {}  # by the number of noted faults before it
    last = (-inf, list[object]())
    for head in heads:
        count = bisect_right(times, head[0])
        following[count] = min(following.get(count, head), head, key=itemgetter(0))
        last = max(head, last, key=itemgetter(0))
    return [*following.values(), last]


def _place_exits(logs: Logs, processes: Processes, causes: Causes) -> None:
    """Set the time of each exit or crash that the launcher logged to just after that life's last entry.

    If a replica exits to restart with more GPUs, the exit is placed just before its successor registers, or
    at the end of the log. Such a replica first waits for a plan that leaves it out, and the wait is not
    logged.
    """
    last = {life: max(time, first_time(logs.heads)) for life, time in causes.registered.items()}
    end_s = last_time(logs.heads)
    crashed = {(entry[2], entry[3]) for entry in logs.launcher if entry[0] == "crash"}
    for life, journal in processes:
        last[life] = max(last.get(life, -inf), last_time(journal))
        if life not in crashed and any(entry[0] == "grows" for entry in journal):
            last[life] = max(last[life], min(causes.succeeded.get(life, inf) - 2 * TICK_S, end_s))
    for entry in logs.launcher:
        entry[1] = last.get((entry[2], entry[3]), end_s) + TICK_S


def _place_noted(noted: list[Entry], references: list[tuple[float, Entry]], causes: Causes) -> None:
    """Convert the times of the user-recorded faults ``noted`` to the merged log's clock, in place.

    ``references`` are entries that were written on the same clock as the faults, and are already converted.
    Each is given as (original time, entry). A fault stays as many seconds before the end of the life that it
    hit as it originally was. If no such end is logged, the next reference is used instead.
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
