"""Decides when a spare replaces a host whose ranks live but cannot all-reduce with others. It does no I/O.

Such a host is *cut off*: its ranks keep failing their trials (``ftar/_link_history.py``), as with a dead NIC.
A dead switch, or a dead NIC at the only replica that trains, looks the same from there. So a host is replaced
only while at least half of the replicas train, and its blame is withdrawn if the spares do no better.
"""

import enum
from collections import Counter
from collections.abc import Set
from typing import Final

from ftruntime.protocol.ids import Position, Replica

MAX_SPARES: Final = 2  # for a seat in one outage: the first may be bad too, or go to another replica
STALE_S: Final = 12.0  # a host reports a failed trial for so long, also if the outage ends meanwhile
SUSPECT_S: Final = 3600.0  # the outage may have passed, so the host then counts as a spare again


class Remedy(enum.Enum):
    WAIT = enum.auto()
    REPLACE = enum.auto()
    ACQUIT = enum.auto()  # the hosts that this one has replaced


class CutOffHosts:
    """Counts the spares that each seat has got since its replica last trained."""

    def __init__(self) -> None:
        self._replaced: dict[Replica, Counter[Position]] = {}
        self._stale_until_s = 0.0  # reports may date from an outage of most replicas

    def trained(self, replica: Replica) -> None:
        self._replaced.pop(replica, None)

    def judge(
        self,
        replica: Replica,
        seat: Position,
        training: Set[Replica],
        running: int,
        spares: int,
        now_s: float,
    ) -> Remedy:
        """Decide on the cut-off host whose first rank is ``seat``. Of the ``running`` replicas, those in
        ``training`` have the job's state and are not cut off. ``spares`` counts the good ones."""
        replaced = self._replaced.setdefault(replica, Counter())
        if replaced[seat] >= MAX_SPARES:
            return Remedy.ACQUIT
        if 2 * len(training) < running:
            self._stale_until_s = now_s + STALE_S
        if spares < 1 or now_s < self._stale_until_s:
            return Remedy.WAIT
        replaced[seat] += 1
        return Remedy.REPLACE
