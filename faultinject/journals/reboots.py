"""Builds one time axis for a job that was continued after a reboot, which resets the monotonic clock."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from math import inf
from typing import Final

from faultinject.checker import Entry

from .scratch import Log, set_times

JITTER_S: Final = 1.0  # a smaller step back is no reboot
GAP_S: Final = 1.0  # put between two boots, since the real gap is unknown
NEAR_S: Final = 60.0  # so close to the store's entries of a boot, a time may belong to that boot
Life = tuple[int, int]


def join_boots(heads: Log, journals: Sequence[Log], *outside: list[Entry]) -> bool:
    """Shift the times in all logs, in place, so that each boot's entries follow those of earlier boots.
    Returns whether there was a reboot. Each log must be in the order in which it was written.

    ``heads``, the store's log, shows each reboot and the boot in which each life registered. ``outside`` are
    logs from the launcher's machine; the lives that they describe may outlast a reboot of that machine.
    """
    lives = {}
    last_boot = 0
    for last_boot, entry in _with_boots(heads, {}):
        if entry[0] == "register":
            lives[entry[2], entry[3]] = last_boot
    if last_boot == 0:
        return False
    nearest = [
        pair for log in outside for pair in _nearest_boots(_with_boots(log, lives), _with_boots(heads, {}))
    ]
    logs = [(heads, dict[Life, int]()), *((journal, lives) for journal in journals)]
    spans: dict[int, tuple[float, float]] = {}
    for boot, entry in chain(nearest, *(_with_boots(log, known) for log, known in logs)):
        first_s, last_s = spans.get(boot, (inf, -inf))
        spans[boot] = min(first_s, entry[1]), max(last_s, entry[1])
    shifts_s = {}
    end_s = 0.0
    for boot, (first_s, last_s) in sorted(spans.items()):
        shifts_s[boot] = end_s + GAP_S - first_s
        end_s = last_s + shifts_s[boot]
    for log, known in logs:
        set_times(log, (entry[1] + shifts_s[boot] for boot, entry in _with_boots(log, known)))
    for boot, entry in nearest:
        entry[1] += shifts_s[boot]
    return True


def _with_boots(entries: Log, lives: Mapping[Life, int]) -> Iterator[tuple[int, Entry]]:
    """Yield each entry with the number of the boot in which it was written."""
    boot = 0
    last_s = -inf
    for entry in entries:
        boot += entry[1] < last_s - JITTER_S
        if lives and entry[0] not in ("fault", "heal"):
            boot = lives.get((entry[2], entry[3]), boot)
        last_s = entry[1]
        yield boot, entry


def _nearest_boots(
    guessed: Iterable[tuple[int, Entry]], heads: Iterable[tuple[int, Entry]]
) -> Iterator[tuple[int, Entry]]:
    """Guess in which boot of the machine each entry was written, by nearest time, and yield (boot, entry).

    Only boots in which the entry is possible count: a life ends after it registered, and before its successor
    registers.
    """
    spans: dict[int, tuple[float, float]] = {}
    registered: dict[int, list[tuple[int, float, int]]] = {}
    for boot, head in heads:
        spans[boot] = spans.get(boot, (head[1],))[0], head[1]
        if head[0] == "register":
            registered.setdefault(head[2], []).append((boot, head[1], head[3]))

    def misfit(entry: Entry, boot: int) -> tuple[bool, float]:
        own = registered.get(entry[2], []) if entry[0] in ("crash", "exit") else []
        earlier = bisect_left(own, (boot, entry[1]))
        impossible = not earlier or own[earlier - 1][2] != entry[3]
        return impossible, max(spans[boot][0] - entry[1], entry[1] - spans[boot][1], NEAR_S)

    for guess, entry in guessed:
        yield min((misfit(entry, boot), abs(boot - guess), boot) for boot in spans)[2], entry
