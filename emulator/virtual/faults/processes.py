"""Injects process faults: crashes, hangs, pauses and wrong clocks."""

from collections import Counter
from collections.abc import Callable

from faultinject import vocabulary as v
from faultinject.spares import BREAK_HOSTS

from ..job.process import Process
from ..job.process_faults import wrong_clock
from .injector import Injector


def crash(i: Injector, fault: v.Crash, now: float) -> None:
    if i.runs_hub and (fault.host is not None or fault.cause in BREAK_HOSTS):
        for replica in sorted(fault.target().replicas(i.job.shape)):
            i.hub.launcher.preempt(replica)
    for process in i.targets(fault):
        i.job.hosts.crashed(process, fault.cause or "crash", now)


def hang(i: Injector, fault: v.Hang, now: float) -> None:
    for process in i.targets(fault):
        in_ftar = process.computing < 0 and bool(process.rings)
        if in_ftar or fault.variant == "never_joins":
            process.stick(now)
        else:
            process.stall = True  # it goes on until FTAR, and sticks there


def hang_at_start(i: Injector, fault: v.HangAtStart, now: float) -> None:
    for process in i.targets(fault):
        i.job.hosts.crashed(process, fault.cause or "crash", now)
    if i.runs_hub and i.hub.launcher.runs(fault.rank[0]):
        i.until_ended(i.hub.launcher.hang_next(fault.rank), fault)


def pause(i: Injector, fault: v.Pause, now: float) -> None:
    """Pause the targets. Their events are queued meanwhile, and delivered afterwards."""
    i.later(fault.duration, fault, _pause(i, i.targets(fault)))


def _pause(i: Injector, processes: list[Process]) -> Callable[[float], None]:
    """Pause ``processes``, and return the function that ends this pause. Other pauses may hold them
    longer."""
    i.pauses.update(processes)
    for process in processes:
        process.pause()

    def resume(now: float) -> None:
        i.pauses -= Counter(processes)
        for process in processes:
            if process not in i.pauses:
                process.resume(now)

    return resume


def zombie(i: Injector, fault: v.Zombie, now: float) -> None:
    """Pause the replica's processes, have the launcher presume them dead, and resume them after ``delay``."""
    processes = i.job.hosts.detach(fault.replica)
    if not processes:
        return
    resume = _pause(i, processes)
    if i.runs_hub:
        i.hub.launcher.detach(fault.replica, now)
    i.last_ended = max(i.last_ended, now + fault.delay)
    i.later(fault.delay, fault, resume)


def replica_lost_for_ever(i: Injector, fault: v.ReplicaLostForEver, now: float) -> None:
    leader = i.job.processes.get((fault.replica, 0))
    if leader is not None:
        leader.log_crash(fault.cause or "lost for ever", now)
    if i.runs_hub:
        i.hub.launcher.lose(fault.replica, now)


def clock_skew(i: Injector, fault: v.ClockSkew, now: float) -> None:
    """Run the targets' clocks at a wrong rate until the fault ends. They keep the offset that results."""
    targets = i.targets(fault)
    i.carefully(fault)
    clocks = [wrong_clock(process) for process in targets]
    for clock in clocks:
        clock.run(fault.rate, now)

    def heal(now: float) -> None:
        for clock in clocks:
            clock.run(1.0 / fault.rate, now)

    i.later(fault.duration, fault, heal)


def clock_jump(i: Injector, fault: v.ClockJump, now: float) -> None:
    targets = i.targets(fault)
    i.carefully(fault)
    for process in targets:
        wrong_clock(process).jump(fault.jump, now)
