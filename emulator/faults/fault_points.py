"""Detects the named fault points of ``faultinject.points`` in the events and effects of emulated ranks.

It is installed only on demand, and then wraps each process's step function to count points. If a fault waits
for a point, a marker (``Reached``) is inserted before that effect. A fault of that rank alone (``OWN``) is
injected at the marker, before the effect. Any other is sent as a hub command, and takes effect that much
later.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

from faultinject import Agenda, AnyFault, Schedule
from faultinject import vocabulary as v
from faultinject.recognise import point_of_effect, point_of_event
from ftruntime.protocol import effects as f
from ftruntime.protocol.ids import Address
from ftruntime.protocol.rank import Rank

from ..job.commands import Inject
from ..job.interface import EmulatedJob
from ..job.process import CARRY_OUT, Process
from .mark import Reached

OWN = (v.Crash, v.Hang, v.Pause, v.LinkFlap)  # faults of one rank that touch no other at the same instant


class Points:
    """Counts the points that are reached, and triggers the faults that wait for them."""

    def __init__(self, job: EmulatedJob, schedule: Schedule) -> None:
        self._job = job
        self._agenda = Agenda(schedule)
        self.reached: Counter[str] = Counter()

    @property
    def waits(self) -> bool:
        """Whether a fault waits for a point."""
        return self._agenda.waits_for_points

    def watch(self, process: Process) -> None:
        """Wrap ``process`` so that its points are counted, and marked where a fault waits for them."""
        step, hear_chunk, rank = process.step, process.hear_chunk, process.rank

        def watched(event: Any, now: float) -> list[f.Effect]:
            marks: list[f.Effect] = []
            self._note(point_of_event(rank, event), marks)
            return self._marked(rank, step(event, now), marks)

        process.step = watched
        process.hear_chunk = lambda source, message, now: self._marked(
            rank, hear_chunk(source, message, now), []
        )

    def _marked(self, rank: Rank, effects: list[f.Effect], marks: list[f.Effect]) -> list[f.Effect]:
        for effect in effects:
            self._note(point_of_effect(rank, effect), marks)
            marks.append(effect)
        return marks

    def _note(self, name: str, marks: list[f.Effect]) -> None:
        if name and self._agenda.waits_at(name):
            marks.append(Reached(name))
        elif name:
            self.reached[name] += 1

    def reach(self, name: str, address: Address, now: float) -> tuple[AnyFault, ...]:
        """Count that the rank at ``address`` has reached the point ``name``. Of the faults that this
        triggers, return those that hit only that rank, and inject the others through a hub command."""
        self.reached[name] += 1
        process = self._job.processes.get(address)
        step = 0 if process is None else process.rank.member.step
        due = self._agenda.at_point(name, step, lambda fault: self._hits(fault, address))
        own = tuple(fault for fault in due if type(fault) in OWN and getattr(fault, "rank", None) == address)
        others = tuple(fault for fault in due if fault not in own)
        if others:
            self._job.command(Inject(others), now)
        return own

    def strike(self, process: Process, name: str, now: float) -> None:
        """Inject the faults that wait for ``process`` to reach the point ``name``."""
        if self._job.processes.get(process.address) is process:
            self._job.inject(self.reach(name, process.address, now), now)
        else:
            self.reached[name] += 1  # a zombie: faults target its successor

    def _hits(self, fault: AnyFault, address: Address) -> bool:
        ranks = fault.target().ranks(self._job.shape)
        return not ranks or address in ranks


def _strike(process: Process, effect: Reached, now: float) -> None:
    assert process.job.points is not None, "there are no marks where nobody wants them"
    process.job.points.strike(process, effect.name, now)


CARRY_OUT[Reached] = _strike
