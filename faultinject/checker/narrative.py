"""Extracts from a log the few lines that a person needs to understand a violation."""

from collections.abc import Iterable
from itertools import groupby, takewhile

from .entries import WORK, Entry
from .invariant import Violation
from .readable import describe

ROUNDS_BEFORE = 2
SECONDS_BEFORE = 60.0
LINES = 40
LIFE = ("start", "register", "crash", "hangs", "exit", "fenced", "shrunk", "grows")
JOB = ("fault", "heal", "checkpoint")
OF_RANKS = (*WORK, "installed")


def narrate(entries: Iterable[Entry], violation: Violation, lines: int = LINES) -> list[str]:
    """Return at most ``lines`` lines that tell what led to ``violation``, in the order of the log.

    They show the heads of nearby rounds, the lives of the members involved, and earlier faults. Equal actions
    of many ranks become one line with a count. ``entries`` is read once and may be a LogReader.
    """
    earlier = takewhile(lambda entry: entry[1] <= violation.t, entries)
    shown = (e for e in earlier if (_of_interest if e[0] in OF_RANKS else _tells)(e, violation))
    story: list[str] = []
    for action, alike in groupby(shown, lambda e: e[0] in OF_RANKS and (e[0], e[2], e[3], e[5])):
        group = list(alike)
        story += [_summed_up(group)] if action else map(describe, group)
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


def _summed_up(alike: list[Entry]) -> str:
    """Return one line for entries in which ranks of one life do the same thing."""
    kind, t, replica, incarnation, _, round, *_ = alike[0]
    ranks = [entry[4] for entry in alike]
    who = f"{len(ranks)} ranks, {min(ranks)} to {max(ranks)}," if ranks[1:] else f"rank {ranks[0]}"
    what = f"install step {round}" if kind == "installed" else f"{kind} round {round}"
    return f"t={t:.6f} {replica}.{incarnation}: {who} {what}"
