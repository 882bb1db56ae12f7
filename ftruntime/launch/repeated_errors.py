"""Tells a mistake in the script or the data from a failure of hardware: it comes back at the same place.

A rank that dies of an exception names its step and its first sample (``failure_report.py``).
After the loop, after a hang, or when its device or all-reduce fails, it names only the step. One that calls
``sys.exit`` names nothing, so the launcher adds the step that the job has reached.

    what repeats                                               who is given up
    ---------------------------------------------------------  ------------------------------------------
    an error in one replica at one step or on the same         that replica
    samples, ``tries`` times
    an unreadable sample, in a second replica                  the job: each replica would take it in turn
"""

from __future__ import annotations

import re
from typing import Final

from ftruntime.protocol.ids import Replica

PLACE: Final = re.compile(r"ends: (at step \d+)(?:, (from sample \d+ of stream \d+))?: ((\w*).*)")
ADDED: Final = re.compile(r"(rank \d+ (exited with \d+).*) \((at step \d+)\)$")
AT_START: Final = "at step 0"  # where every life begins, so only failures in a row count
KEPT: Final = 4096  # places


def with_step(reason: str, step: int) -> str:
    """``reason`` with the job's step, unless the rank has named its own."""
    return reason if PLACE.search(reason) else f"{reason} (at step {step})"


def _parse(reason: str) -> tuple[str, ...] | None:
    """Step, samples, error and kind of error."""
    if found := PLACE.search(reason):
        return found.groups("")
    found = ADDED.match(reason)
    return (found[3], "", found[1], found[2]) if found else None


class RepeatedErrors:
    """``tries``: 0 never gives up. ``fatal``: why the whole job cannot go on, once that is known."""

    def __init__(self, tries: int) -> None:
        self._tries, self.fatal = tries, ""
        self._failed: dict[tuple[str, str], list[Replica]] = {}

    def failed(self, replica: Replica, reason: str) -> str:
        """Why ``replica`` is not to be started again; "" if it is."""
        found = _parse(reason)
        if found is None or found[0] != AT_START:
            self._forget_start(replica)
        if found is None or not self._tries:
            return ""
        step, samples, error, kind = found
        if samples and kind == "SampleError" and len(set(self._add(replica, samples, error))) > 1:
            self.fatal = f"two replicas have failed on the same data: {error}"
            return self.fatal
        for place in filter(None, (step, samples)):
            if self._add(replica, place, kind).count(replica) >= self._tries:
                return f"given up after {self._tries} lives that failed {place}: {error}"
        return ""

    def _forget_start(self, replica: Replica) -> None:
        for (place, _), replicas in self._failed.items():
            if place == AT_START:
                replicas[:] = [other for other in replicas if other != replica]

    def _add(self, replica: Replica, place: str, error: str) -> list[Replica]:
        if len(self._failed) >= KEPT:
            del self._failed[next(iter(self._failed))]
        replicas = self._failed.setdefault((place, error), [])
        replicas.append(replica)
        return replicas
