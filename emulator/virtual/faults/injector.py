"""Injects scheduled faults into an emulated job and logs them. ``kinds.py`` has each kind's handler."""

from collections import Counter
from collections.abc import Callable
from typing import Any, TypeAlias

import msgspec

from faultinject import AnyFault, Fault
from ftruntime.protocol.ids import Position

from ..job.commands import Life
from ..job.hub import Hub
from ..job.interface import EmulatedJob
from ..job.process import Process

MANY = ("building", "link")  # targets for which the log also lists the replicas


class Injector:
    """Carries out faults in an emulated job, and records them.

    happened:    every fault that took effect, as the schedule has it
    lasting:     those that have not ended yet; some never do
    last_ended:  the virtual time at which a fault last ended
    careful:     positions whose rings must not be simulated ahead of the others, because a message may abort
                 the round even on healthy links
    pauses:      how many faults hold each process up
    """

    def __init__(self, job: EmulatedJob, hub: Hub | None, effects: Effects, of_the_hub: Effects) -> None:
        """Store the handlers by fault kind. Those in ``effects`` run in every worker process, and those in
        ``of_the_hub`` only in the process that has the store and the launchers."""
        self.job, self._hub = job, hub
        self._effects, self._of_the_hub = effects | of_the_hub, of_the_hub
        self.happened: list[AnyFault] = []
        self.lasting: list[AnyFault] = []
        self.last_ended = 0.0
        self.careful: frozenset[Position] = frozenset()
        self.pauses = Counter[Process]()
        self._of_lives: list[tuple[Life, AnyFault]] = []

    def inject(self, fault: AnyFault, now: float) -> None:
        """Carry out ``fault`` now, and record it."""
        self.job.alike.settle_all()
        if self.job.folds is not None:
            self.job.folds.happens(fault)
        self.happened.append(fault)
        self._log("fault", fault, now)
        self.last_ended = max(self.last_ended, now + getattr(fault, "duration", 0.0))
        if self.runs_hub or type(fault) not in self._of_the_hub:
            self._effects[type(fault)](self, fault, now)

    def _log(self, kind: str, fault: AnyFault, now: float) -> None:
        """Log ``fault`` only in the coordinating process, so that several workers do not repeat it."""
        if self.runs_hub:
            entry = msgspec.json.decode(msgspec.json.encode(fault))  # lists, as a file has them
            if (target := fault.target()).name in MANY:
                entry["replicas"] = sorted(target.replicas(self.job.shape))
            self.job.log([kind, now, entry])

    # -- helpers for the handlers ------------------------------------------------------------------

    def later(self, seconds: float, fault: AnyFault, act: Callable[[float], object] | None = None) -> None:
        """After ``seconds``, call ``act`` to undo the fault, and log its end."""
        self.lasting.append(fault)

        def heal(_: object, now: float) -> None:
            self.job.alike.settle_all()
            if act is not None:
                act(now)
            self._healed(fault, now)

        self.job.kernel.at(self.job.kernel.now + seconds, heal, None)

    def _healed(self, fault: AnyFault, now: float) -> None:
        self.lasting.remove(fault)
        self.last_ended = max(self.last_ended, now)
        self._log("heal", fault, now)

    def until_ended(self, life: Life, fault: AnyFault) -> None:
        """Keep ``fault`` active until the replica incarnation ``life`` ends. That may be a future one."""
        self.lasting.append(fault)
        self._of_lives.append((life, fault))

    def life_ended(self, ended: Life, now: float) -> None:
        """End the faults that last only as long as the replica incarnation ``ended``, or an earlier one."""
        over = [(life, fault) for life, fault in self._of_lives if life[0] == ended[0] and life <= ended]
        for each in over:
            self._of_lives.remove(each)
            self._healed(each[1], now)

    @property
    def hub(self) -> Hub:
        """The job's store and launchers. Only a process that ``runs_hub`` may ask for them."""
        assert self._hub is not None, "only the process of the hub knows this"
        return self._hub

    @property
    def runs_hub(self) -> bool:
        """Whether this process runs the hub, which holds the job's store and launchers."""
        return self._hub is not None

    def carefully(self, fault: AnyFault) -> None:
        """From now on, keep the event queues of the ranks that ``fault`` hits from running ahead in time."""
        self.careful |= {position for _, position in fault.target().ranks(self.job.shape)}

    def targets(self, fault: AnyFault) -> list[Process]:
        """The live processes that the fault targets; none if their replica is down."""
        found = [self.job.processes.get(rank) for rank in fault.target().ranks(self.job.shape)]
        return [process for process in found if process is not None and process.alive]

    def registered(self, fault: AnyFault) -> list[Process]:
        """Return the fault's target processes that have joined the job, and so may compute gradients."""
        return [process for process in self.targets(fault) if process.member.incarnation]


Effects: TypeAlias = dict[type[Fault], Callable[[Injector, Any, float], None]]
