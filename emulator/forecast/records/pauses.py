"""Cuts implausibly long pauses out of a failure log, since one mistyped year would hide its failure rate."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import accumulate, pairwise

from .repairs import HostFailure

# Among this many gaps between random failures, one outlasts all others in 1 of 2,000 logs.
GAPS_FOR_A_PAUSE = 16
LEAST_SECONDS = 2 * 3600.0  # Failures that all lie closer together are one burst, and show no rate.


def without_pauses(failures: Sequence[HostFailure]) -> tuple[list[HostFailure], list[float]]:
    """Shorten each pause between the sorted ``failures`` to a gap of usual length.

    A *pause* is a gap that is longer than all shorter gaps together. It comes from a wrong date, or from logs
    of different months in one file. Return the failures with their new times, and the original length of each
    pause in seconds.
    """
    gaps = [later.seconds - earlier.seconds for earlier, later in pairwise(failures)]
    ordered = sorted(gap for gap in gaps if gap)
    shorter = [0.0, *accumulate(ordered)]
    candidates = range(len(ordered) - len(ordered) // GAPS_FOR_A_PAUSE, len(ordered))
    usual = next((n for n in candidates if ordered[n] > shorter[n] >= LEAST_SECONDS), None)
    if usual is None:
        return list(failures), []
    kept = (gap if gap < ordered[usual] else shorter[usual] / usual for gap in gaps)
    times = accumulate(kept, initial=failures[0].seconds)
    return [replace(each, seconds=time) for each, time in zip(failures, times, strict=True)], ordered[usual:]
