"""Detects when emulated ranks reach the named fault injection points of ``faultinject.points``.

When enabled, it wraps each process's protocol step and counts the points. If a fault is scheduled at a point,
a marker (``Reached``) is inserted before the matching effect. A fault that hits only that rank (``OWN``) is
injected at the marker. Other faults are sent to the hosts as a command, and take effect after its latency.
"""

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
from ..job.process_state import ProcessState
from .mark import Reached

OWN = (v.Crash, v.Hang, v.Pause, v.LinkFlap)  # faults of one rank that touch no other at the same instant


class Points:
    """Counts how often ranks reach each fault injection point, and triggers the faults scheduled there."""

    def __init__(self, job: EmulatedJob, schedule: Schedule) -> None:
        self._job = job
        self._agenda = Agenda(schedule)
        self.reached: Counter[str] = Counter()

    @property
    def waits(self) -> bool:
        """Whether any pending fault is scheduled at a named injection point."""
        return self._agenda.waits_for_points

    def watch(self, process: ProcessState) -> None:
        """Wrap the protocol step of ``process`` to count injection points and mark those with a fault."""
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
        """Count that rank ``address`` reached the injection point ``name``. Return the triggered faults that
        hit only this rank, and send the other triggered faults to the hosts for injection."""
        self.reached[name] += 1
        process = self._job.processes.get(address)
        step = 0 if process is None else process.rank.member.step
        due = self._agenda.at_point(name, step, lambda fault: self._hits(fault, address))
        own = tuple(fault for fault in due if type(fault) in OWN and getattr(fault, "rank", None) == address)
        others = tuple(fault for fault in due if fault not in own)
        if others:
            self._job.command(Inject(others), now)
        return own

    def strike(self, process: ProcessState, name: str, now: float) -> None:
        """Inject the faults that are due when ``process`` reaches the injection point ``name``."""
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
