"""One time axis for a job that was continued after a reboot, which starts the monotonic clock again."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from conformance.checker import Entry

JITTER_S: Final = 1.0  # a smaller step back is no reboot
GAP_S: Final = 1.0  # put between two boots, since the real gap is unknown
Life = tuple[int, int]


def join_boots(heads: Sequence[Entry], journals: Sequence[Sequence[Entry]]) -> None:
    """Shift the times of later boots behind those of earlier ones. Each sequence is in the order of writing.

    The store's log shows each reboot, and in which boot each life registered.
    """
    numbered = list(_with_boots(heads, {}))
    if not numbered or numbered[-1][0] == 0:
        return
    lives = {(entry[2], entry[3]): boot for boot, entry in numbered if entry[0] == "register"}
    boots: dict[int, list[Entry]] = {}
    for boot, entry in [*numbered, *(pair for journal in journals for pair in _with_boots(journal, lives))]:
        boots.setdefault(boot, []).append(entry)
    end_s = 0.0
    for boot in sorted(boots):
        shift_s = end_s + GAP_S - min(entry[1] for entry in boots[boot])
        for entry in boots[boot]:
            entry[1] += shift_s
            end_s = max(end_s, entry[1])


def _with_boots(entries: Sequence[Entry], lives: Mapping[Life, int]) -> Iterator[tuple[int, Entry]]:
    boot, last_s = 0, float("-inf")
    for entry in entries:
        boot += entry[1] < last_s - JITTER_S
        if lives and entry[0] not in ("fault", "heal"):
            boot = lives.get((entry[2], entry[3]), boot)
        last_s = entry[1]
        yield boot, entry
