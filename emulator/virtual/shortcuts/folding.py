"""Implements folding: only one representative of each group of identical positions is run
(emulator/virtual/README.md).

Faults are known in advance, so the targets of the next few (the *window*) are run individually. The other
positions are grouped by where they sit in the replica's tree relative to those targets. After a fault and its
recovery, new representatives are chosen (``refold.py``). If faults come too fast for that and one hits a
grouped position, the run restarts from the beginning with twice the window.
"""

from collections.abc import Hashable
from functools import cache
from typing import Any

from faultinject import AnyFault, Schedule
from ftruntime.protocol import events as e
from ftruntime.protocol import messages as m
from ftruntime.protocol.ids import Address, Position, Round

from ..job.interface import EmulatedJob
from ..job.process_state import ProcessState
from .position_classes import Seating, classes, combined, link_colours
from .refold import position_key, quiet, reseat
from .upcoming_faults import DrawnFaults, UpcomingFaults

WINDOW = 3  # faults that are unfolded ahead
LOOK_AFTER_S = 0.1  # from a commit: in the middle of the update, which takes twice as long


class Widen(Exception):
    """Raised when a fault hits a position that is emulated only as part of a group. The run must restart with
    the same ``faults``, and emulate the targets of the next ``window`` faults individually."""

    def __init__(self, window: int, faults: Schedule | DrawnFaults) -> None:
        super().__init__(f"a fault struck a rank that was folded; again with {window} faults ahead")
        self.window, self.faults = window, faults


class Folds:
    """Chooses one representative to run for each group of identical positions, and regroups after faults.

    window:  the number of upcoming faults whose targets are run individually
    seats:   for each regrouping, its round and the fault targets that were run individually
    """

    def __init__(self, job: EmulatedJob, faults: Schedule | DrawnFaults) -> None:
        self._job, self._faults = job, faults
        self._fan_out = job.config.fan_out
        self._links = link_colours(job.network.topology, self._fan_out)
        self._coming = UpcomingFaults(faults, job.settings.step_seconds, job.shape)
        self._planned: list[AnyFault] = []  # those of the window that have not happened
        self._ahead = 0  # how many there were
        self._repeated: dict[Round, list[Position]] | None = None
        self._most = 0
        self._link = cache(job.network.link)  # for the latency, which never changes
        self.window = WINDOW
        self.seats: list[tuple[Round, list[Position]]] = []
        self.seating = Seating(classes(self._links, self._fan_out), self._fan_out)
        self._route = cache(self.seating.route)  # in the seating, it would be a cycle that keeps it alive

    def repeat(self, seats: list[tuple[Round, list[Position]]]) -> None:
        """Reuse an earlier run's choices of representative ranks, for a replay.

        A replay cannot make the same choices by itself. They may depend on faults that were due after the
        earlier run's end, and a replay has only the faults that happened.
        """
        self._repeated = dict(seats)

    def begin(self) -> None:
        """Choose one position to run for each group of identical ones. Call it before any process starts."""
        self._sit(0, self._positions(0), [])

    def meta(self) -> dict[str, object]:
        """Return the positions that are run and how many each represents, for the log's first entry."""
        return {"positions": list(self.seating.positions), "counts": self.seating.sizes}

    def report(self) -> dict[str, Any]:
        """Return folding statistics for the run's summary, with the regroupings that a replay must repeat."""
        return {
            "positions": len(self.seating.positions),
            "most_positions": self._most,
            "refolds": len(self.seats) - 1,
            "window": self.window,
            "seats": [[round, positions] for round, positions in self.seats],
        }

    # -- messages in a replica -----------------------------------------------------------------------

    def seat(self, process: ProcessState) -> None:
        """Make ``process`` the representative of all positions that behave like its own."""
        position = process.address[1]
        process.weight = self.seating.counts[position]
        process.rank.member.hear_only(self.seating.family(position))

    def tell(self, process: ProcessState, to: Address, message: m.Message, now: float) -> None:
        """Send ``message`` to the process's parent or child in the replica's tree, over a healthy link."""
        self.deliver(process, to, message, now + self._link(process.address, to)[0])

    def deliver(self, process: ProcessState, to: Address, message: m.Message, arrival: float) -> None:
        """Deliver ``message`` to the representative of ``to``. The message is delivered only once, but is
        counted as sent to every position that the representative stands for."""
        replica, at = process.address
        speaker, hearer, times = self._route(at, to[1])
        process.sent += times
        kernel, yes = self._job.kernel, type(message) is m.Vote and message.yes
        schedule = kernel.vote if yes else kernel.at  # in the order in which a run of all ranks has them
        schedule(arrival, process.mates[hearer].handler, e.Received((replica, speaker), message))
        if yes and self._job.votes is not None:  # as ``Process.tell_mate`` does it
            self._job.votes.append(process)
        elif type(message) is m.Seal:
            self._job.lanes[hearer].voting = True

    # -- faults --------------------------------------------------------------------------------------

    def happens(self, fault: AnyFault) -> None:
        """Mark ``fault`` as happening. Raises Widen if a position that it hits is not run individually."""
        self._coming.happened(fault)
        self._planned = [other for other in self._planned if other is not fault]
        shape, target = self._job.shape, fault.target()
        touched = target.positions(shape)
        everywhere = ((replica, position) for replica in range(shape.replicas) for position in touched)
        for replica, position in (target.ranks(shape) or everywhere) if touched else ():
            process = self._job.processes.get((replica, self.seating.stands_in[position]))
            if process is not None and process.alive and not self.seating.alone(position):
                if self._repeated is not None:
                    raise RuntimeError(f"rank {position} of replica {replica} was unfolded, and is not now")
                faults = self._faults
                raise Widen(2 * self.window, faults if isinstance(faults, Schedule) else faults.anew())

    # -- seating -------------------------------------------------------------------------------------

    def committed(self, round: Round) -> None:
        """If new representatives are due, schedule an attempt to choose them during the optimizer step of
        ``round``."""
        if self._due(round):
            self._job.kernel.at(self._job.kernel.now + LOOK_AFTER_S, self._look, round)

    def _due(self, round: Round) -> bool:
        if self._repeated is not None:
            return round in self._repeated
        return len(self._planned) < self._ahead

    def _look(self, round: Round, now: float) -> None:
        job = self._job
        lasting = [fault.target().positions(job.shape) for fault in job.injector.lasting]
        if not all(lasting) or not quiet(job, round, now):
            return
        old, keys = self.seating, {}
        for position in old.positions:
            keys[position] = position_key(job, position, now)
        touched = sorted({*self._positions(round), *(p for each in lasting for p in each)})
        self._sit(round, touched, [keys[old.stands_in[p]] for p in range(old.ranks)])
        self._link.cache_clear()
        states = reseat(job, old, self.seating)
        for process in job.processes.values():
            self.seat(process)
        job.log(["refold", now, list(self.seating.positions), self.seating.sizes, states])

    def _positions(self, round: Round) -> list[Position]:
        """Return the positions that the next faults hit, which must be run individually."""
        if self._repeated is not None:
            return self._repeated[round]
        self._planned = self._coming.touching(self.window)
        self._ahead = len(self._planned)
        return sorted({p for fault in self._planned for p in fault.target().positions(self._job.shape)})

    def _sit(self, round: Round, touched: list[Position], keys: list[tuple[object, ...]]) -> None:
        """Group identical positions, and choose one of each group to run. Positions in ``touched`` are run
        individually, and positions with different state ``keys`` are never grouped."""
        job, ranks = self._job, self.seating.ranks
        alone: dict[Position, Hashable] = {position: position for position in touched}
        colours = combined(ranks, self._links, alone, *([keys] if keys else []))
        preferred = self.seating.positions if keys else ()
        self.seating = Seating(classes(colours, self._fan_out), self._fan_out, preferred)
        self._route = cache(self.seating.route)
        self.seats.append((round, touched))
        self._most = max(self._most, len(self.seating.positions))
        job.positions = self.seating.positions
