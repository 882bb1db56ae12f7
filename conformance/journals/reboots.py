"""Builds one time axis for a job that was continued after a reboot, which resets the monotonic clock."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from conformance.checker import Entry

JITTER_S: Final = 1.0  # a smaller step back is no reboot
GAP_S: Final = 1.0  # put between two boots, since the real gap is unknown
NEAR_S: Final = 60.0  # so close to the store's entries of a boot, a time may belong to that boot
Life = tuple[int, int]


def join_boots(
    heads: Sequence[Entry], journals: Sequence[Sequence[Entry]], *outside: Sequence[Entry]
) -> bool:
    """Shift the times of later boots behind those of earlier ones. Each sequence is in the order of writing.

    The store's log shows each reboot, and in which boot each life registered. ``outside``: logs of the
    launcher's machine about lives, which may outlast its boot. Returns whether there was a reboot.
    """
    numbered = list(_with_boots(heads, {}))
    if not numbered or numbered[-1][0] == 0:
        return False
    lives = {(entry[2], entry[3]): boot for boot, entry in numbered if entry[0] == "register"}
    boots: dict[int, list[Entry]] = {}
    for boot, entry in [*numbered, *(pair for journal in journals for pair in _with_boots(journal, lives))]:
        boots.setdefault(boot, []).append(entry)
    for log in outside:
        for boot, entry in _nearest_boots(_with_boots(log, lives), numbered):
            boots[boot].append(entry)
    end_s = 0.0
    for boot in sorted(boots):
        shift_s = end_s + GAP_S - min(entry[1] for entry in boots[boot])
        for entry in boots[boot]:
            entry[1] += shift_s
            end_s = max(end_s, entry[1])
    return True


def _with_boots(entries: Sequence[Entry], lives: Mapping[Life, int]) -> Iterator[tuple[int, Entry]]:
    """Yield each entry with the number of the boot in which it was written."""
    boot = 0
    last_s = float("-inf")
    for entry in entries:
        boot += entry[1] < last_s - JITTER_S
        if lives and entry[0] not in ("fault", "heal"):
            boot = lives.get((entry[2], entry[3]), boot)
        last_s = entry[1]
        yield boot, entry


def _nearest_boots(
    guessed: Iterable[tuple[int, Entry]], heads: Sequence[tuple[int, Entry]]
) -> Iterator[tuple[int, Entry]]:
    """Yield each entry with the boot whose times are nearest to its own.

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
