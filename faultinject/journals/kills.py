"""Adds a fault entry to a real job's event log for each process that hung or was killed from outside, unless
the user has recorded that fault in faults.jsonl."""

import heapq
import math
import re
from collections.abc import Callable, Iterable, Iterator
from operator import itemgetter

from faultinject.checker import Entry
from faultinject.live.effects import DISOWNING_KINDS

from .reboots import Life
from .scratch import Log

EXTERNAL_SIGNALS = ("SIGKILL", "SIGTERM", "SIGINT", "SIGHUP")
NO_ANSWER = re.compile(r"\bnode \S+ does not answer")  # launchers up to 0.6 log no "cause"
EXIT_FIELDS = 6
# Only torch's own error shows that a loader's worker was killed.
LOST_WORKER = re.compile(r"DataLoader worker \(pid.*\) (is killed by signal|exited unexpectedly)")
WRITTEN_BY_A_LIFE = (
    "register start shrunk grows initial computed reused applied dropped installed shard".split()
)


def with_causes(launcher: Iterable[Entry]) -> list[Entry]:
    """Return the entries of a ``launcher`` without those of the kind "cause", whose fields follow those of
    the life's exit instead."""
    causes: dict[Life, Entry] = {}
    entries = []
    for entry in launcher:
        if entry[0] == "cause":
            causes[entry[2], entry[3]] = entry[4:]
        elif entry[0] == "exit":
            entries.append(entry + causes.pop((entry[2], entry[3]), []))
        else:
            entries.append(entry)
    return entries


def is_presumed(entry: Entry) -> bool:
    """Return whether the launcher logged this exit for a node that it could not reach, whose ranks may still
    run."""
    if entry[0] != "exit":
        return False
    if cause := entry[EXIT_FIELDS:]:
        _, may_still_run = cause
        return bool(may_still_run)
    return NO_ANSWER.search(entry[4]) is not None


class WithKills:
    """Iterates over ``entries``, which are sorted by time, and adds a fault for each life that was killed.

    A life counts as killed if the launcher saw the signal, or if the life falls silent and a later one
    registers, as when the launcher was killed too. ``hung`` lists the lives that were ended because a rank
    hung. Other deaths get no fault, so the checker blames them on the runtime.

    The constructor reads all entries once, and shows each to ``note``, which saves another pass over them.
    """

    def __init__(self, entries: Log, note: Callable[[Entry], object] = bool) -> None:
        self._entries = entries
        self._last: dict[Life, float] = {}  # the time of each life's last entry
        self._worked: dict[Life, dict[int, float]] = {}  # of the last work of each of its ranks
        self._disowned: set[int] = set()  # replicas whose exits may be only the launcher's belief
        self._presumed: dict[Life, Entry] = {}  # exits, delayed behind all that their lives still did
        turns = []  # the entries at which lives begin and end
        for entry in entries:
            if entry[0] in ("register", "crash", "hangs", "exit"):
                turns.append(entry)
            self._note(entry)
            note(entry)
        self.hung = [(entry[2], entry[3]) for entry in turns if entry[0] == "hangs"]
        self._added = sorted(self._kills(turns), key=itemgetter(1))

    def __iter__(self) -> Iterator[Entry]:
        undelayed = (e for e in self._entries if e[0] != "exit" or (e[2], e[3]) not in self._presumed)
        kept = (entry for entry in undelayed if entry[0] != "hangs")
        presumed = sorted(self._presumed.values(), key=itemgetter(1))
        entries = heapq.merge(map(list, self._added), kept, presumed, key=itemgetter(1))
        return (entry[:EXIT_FIELDS] if entry[0] == "exit" else entry for entry in entries)

    def _note(self, entry: Entry) -> None:
        kind, time = entry[:2]
        if kind == "fault" and entry[2].get("kind") in DISOWNING_KINDS:
            self._disowned.add(entry[2].get("replica"))
        elif kind == "exit" and (is_presumed(entry) or entry[2] in self._disowned):
            self._presumed[entry[2], entry[3]] = entry
        elif kind in WRITTEN_BY_A_LIFE or kind == "over":
            life = entry[2], entry[3]
            if life in self._presumed:
                self._presumed[life][1] = math.nextafter(time, math.inf)
            if kind != "over":
                self._last[life] = time
            if kind in ("initial", "computed", "reused", "applied", "installed"):
                self._worked.setdefault(life, {})[entry[4]] = time

    def _kills(self, turns: list[Entry]) -> Iterator[Entry]:
        exited = {(entry[2], entry[3]) for entry in turns if entry[0] == "exit"}
        lost_worker = {(e[2], e[3]) for e in turns if e[0] == "exit" and LOST_WORKER.search(e[4])}
        newest: dict[int, Life] = {}
        for kind, time, replica, incarnation, *fields in turns:
            if kind == "crash" and (
                str(fields[1]).endswith(EXTERNAL_SIGNALS) or (replica, incarnation) in lost_worker
            ):
                yield ["fault", time, {"kind": "crash", "replica": replica}]
            elif kind == "hangs":
                life = replica, incarnation
                began = min(self._worked.get(life, {}).values(), default=self._last.get(life, time))
                yield ["fault", began, {"kind": "hang", "replica": replica}]
            elif kind == "register":
                before = newest.get(replica)
                newest[replica] = (replica, incarnation)
                if before is not None and before not in exited and self._last[before] < time:
                    yield ["fault", self._last[before], {"kind": "crash", "replica": replica}]
                    yield ["exit", time, *before, "killed with its launcher", True]
