"""Runs a reduced failure again before it is printed, because real processes may fail by chance."""

from collections.abc import Callable, Hashable, Iterable
from typing import Final

CONFIRMATIONS: Final = 2  # further runs in which a failure must come again


def confirmed[Case: Hashable](
    candidates: Iterable[Case], fails_again: Callable[[Case], bool]
) -> tuple[Case, str]:
    """Return the first of ``candidates`` that fails ``CONFIRMATIONS`` more times, and "". Each has failed
    once. If there is none, return the last, and a line that says so."""
    failed_again: dict[Case, int] = {}
    for candidate in candidates:
        if candidate not in failed_again:
            passes = (number for number in range(CONFIRMATIONS) if not fails_again(candidate))
            failed_again[candidate] = next(passes, CONFIRMATIONS)
        if (runs := failed_again[candidate]) == CONFIRMATIONS:
            return candidate, ""
    seen = f"these faults failed in {1 + runs} of {2 + runs} runs"
    return candidate, f"the failure did not come again each time ({seen}), so the replay may pass"
