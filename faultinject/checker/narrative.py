"""Extracts from a log the few lines that a person needs to understand a violation."""

from collections.abc import Iterable

from .entries import Entry
from .invariant import Violation
from .readable import describe

ROUNDS_BEFORE = 2
SECONDS_BEFORE = 60.0
LINES = 40
LIFE = ("start", "register", "crash", "hangs", "exit", "fenced", "shrunk", "grows")
JOB = ("fault", "heal", "checkpoint")
WORK = ("computed", "reused", "applied", "dropped")


def narrate(entries: Iterable[Entry], violation: Violation, lines: int = LINES) -> list[str]:
    """Return at most ``lines`` lines that tell what led to ``violation``, in the order of the log.

    They show the heads of nearby rounds, the lives of the members involved, and earlier faults. Equal actions
    of many ranks become one line with a count. ``entries`` is read once and may be a LogReader.
    """
    story: list[str] = []
    crowd = _Crowd()
    for entry in entries:
        if entry[1] > violation.t:
            break
        if entry[0] in WORK or entry[0] == "installed":
            if _of_interest(entry, violation):
                story.extend(crowd.add(entry))
        elif _tells(entry, violation):
            story.extend(crowd.leave())
            story.append(describe(entry))
    story.extend(crowd.leave())
    kept = story if len(story) <= lines - 2 else ["...", *story[3 - lines :]]
    return [*kept, f"=> {violation.invariant}: {violation.message}"]


def _of_interest(entry: Entry, violation: Violation) -> bool:
    if violation.members and (entry[2], entry[3]) not in violation.members:
        return False
    if violation.round is None or entry[0] == "installed":
        return bool(entry[1] >= violation.t - SECONDS_BEFORE)
    return bool(violation.round - ROUNDS_BEFORE <= entry[5] <= violation.round)


def _tells(entry: Entry, violation: Violation) -> bool:
    kind, t = entry[0], entry[1]
    if kind == "head":
        if violation.round is not None:
            return bool(violation.round - ROUNDS_BEFORE <= entry[4] <= violation.round + 1)
        return bool(t >= violation.t - SECONDS_BEFORE)
    if t < violation.t - SECONDS_BEFORE:
        return False
    if kind in LIFE:
        return not violation.members or any(entry[2] == replica for replica, _ in violation.members)
    return kind in JOB


class _Crowd:
    """Merges consecutive entries in which ranks of one life do the same thing into one line."""

    def __init__(self) -> None:
        self._key: tuple[object, ...] = ()
        self._ranks: list[int] = []
        self._t = 0.0

    def add(self, entry: Entry) -> list[str]:
        key = (entry[0], entry[2], entry[3], entry[5])
        lines = self.leave() if key != self._key else []
        if not self._ranks:
            self._key, self._t = key, entry[1]
        self._ranks.append(entry[4])
        return lines

    def leave(self) -> list[str]:
        if not self._ranks:
            return []
        kind, replica, incarnation, round = self._key
        n = len(self._ranks)
        who = f"rank {self._ranks[0]}" if n == 1 else f"{n} ranks, {min(self._ranks)} to {max(self._ranks)},"
        what = f"install step {round}" if kind == "installed" else f"{kind} round {round}"
        self._ranks = []
        return [f"t={self._t:.6f} {replica}.{incarnation}: {who} {what}"]
