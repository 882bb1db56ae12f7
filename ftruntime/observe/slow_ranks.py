"""Finds a straggler rank in a job of one replica, where there is no other replica to compare with.

All ranks of a replica take equally long for a step. The slow one works for most of that time, while the
others wait. So each rank samples its training thread, and the busiest ones are reported to the leader.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final

import msgspec

from ftruntime.protocol.ids import Position, Step

from .holdup import NAMED, SUSPECTS

SAMPLES: Final = 60  # the fewest in a window
STEPS: Final = 4  # the fewest in a window
GAP: Final = 0.4  # between two shares: over four standard deviations of their difference


class Workload(msgspec.Struct, frozen=True, array_like=True):
    """Says which ``share`` of a step of ``step_s`` seconds a rank spends working and not waiting. ``place``
    is the source line at which it works most."""

    position: Position
    host: str
    share: float
    place: str
    step_s: float


class WorkloadMeter:
    """Counts the stack samples of one rank. ``workload`` sums up the last complete period of sampling."""

    def __init__(self, position: Position, host: str) -> None:
        self._position = position
        self._host = host
        self._places = Counter[str]()
        self._began: tuple[Step, float] = (0, 0.0)
        self.workload: Workload | None = None

    def add(self, place: str, step: Step, now: float) -> None:
        """Count a stack sample in which the rank works at the line ``place``, or waits if that is ""."""
        if not self._places:
            self._began = step, now
        self._places[place] += 1
        steps = step - self._began[0]
        samples = self._places.total()
        if samples >= SAMPLES and steps >= STEPS:
            share = 1 - self._places.pop("", 0) / samples
            usual = max(self._places, key=self._places.__getitem__, default="")
            self.workload = Workload(self._position, self._host, share, usual, (now - self._began[1]) / steps)
            self.restart()

    def restart(self) -> None:
        self._places.clear()


def busiest(workloads: Iterable[Workload]) -> tuple[Workload, ...]:
    """Return the workloads of the busiest ranks, highest first. At most ``SUSPECTS`` + 1 are returned:
    enough for all ranks of a slow host, and one more rank to compare them with."""
    return tuple(sorted(workloads, key=lambda one: -one.share)[: SUSPECTS + 1])


def slow_ranks(ranked: tuple[Workload, ...], least_s: float) -> tuple[Workload, ...]:
    """Return the ranks in ``ranked`` that keep all others waiting more than ``least_s`` seconds per step."""
    for count in range(1, len(ranked)):
        gap = ranked[count - 1].share - ranked[count].share
        if gap >= GAP and gap * ranked[0].step_s > least_s:
            return tuple(sorted(ranked[:count], key=lambda one: one.position))
    return ()


def describe_slow(slow: tuple[Workload, ...]) -> str:
    first, *others = slow
    line = f"straggler: rank {first.position} on host {first.host} works for {first.share:.0%} of each step"
    line += f" while the others wait, most often in {first.place}"
    if others:
        line += "; also rank " + ", ".join(f"{one.position} on {one.host}" for one in others[:NAMED])
    return line
