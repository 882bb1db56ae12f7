"""Validates that a schedule's decisions do not depend on timing.

In real time, an unpredictable number of steps pass during a restart. So a replica may only return if the job
waits for it (fewer than ``min_replicas`` remain); otherwise it must stay away. A rank dies in the backward
pass before sending any gradient, so the round cannot commit; after that point it might or might not. A step
has at most one death, because a second would race with the detection of the first.
"""

from __future__ import annotations

from faultinject import AnyFault, Schedule, ScheduleError
from faultinject import vocabulary as v

MOST_PROCESSES = 32  # that a schedule may start on one machine


def check_deaths(schedule: Schedule) -> None:
    """Raise ScheduleError if the outcome of ``schedule`` depends on timing."""
    shape = schedule.job
    if shape is None:
        raise ScheduleError('job: missing; write "job": {"replicas": 3, "ranks_per_replica": 2, ...}')
    if shape.ranks > MOST_PROCESSES:
        raise ScheduleError(
            f"job: {shape.ranks} ranks are too many real processes; write {MOST_PROCESSES} or less"
        )
    lost: set[int] = set()
    step = -1
    for index, fault in enumerate(schedule.faults):
        place = f"faults[{index}]"
        replica = _target(fault, place)
        step = _step(fault, step, place)
        for_good = isinstance(fault, v.ReplicaLostForEver)
        if replica in lost:
            raise ScheduleError(f"{place}: replica {replica} is lost already; choose another")
        _check_rest(shape.replicas - len(lost) - 1, shape.min_replicas, for_good, place)
        if for_good:
            lost.add(replica)


def _target(fault: AnyFault, place: str) -> int:
    replica = fault.target().replica
    known = isinstance(fault, v.ReplicaLostForEver) or (
        isinstance(fault, v.Crash) and (fault.rank is not None or fault.replica is not None)
    )
    if not known or replica is None:
        kind = fault.__struct_config__.tag
        raise ScheduleError(
            f"{place}: {kind} of this target is not for parity; write a crash of a rank or replica, "
            "or replica_lost_for_ever"
        )
    return replica


def _step(fault: AnyFault, before: int, place: str) -> int:
    if fault.step is None or fault.phase is not v.Phase.BACKWARD:
        raise ScheduleError(f'{place}: time would decide what it meets; write "step": N, "phase": "backward"')
    if fault.step <= before:
        raise ScheduleError(
            f"{place}.step: {fault.step} is not after the fault before it; write {before + 1} or more"
        )
    return fault.step


def _check_rest(left: int, least: int, for_good: bool, place: str) -> None:
    """Raise ScheduleError if the number of surviving replicas, ``left``, makes a schedule unusable.

    After a permanent loss (``for_good``), at least ``least`` replicas must remain, so that the job trains on.
    After a crash, fewer must remain, so that the job waits for the restart.
    """
    if for_good and left < least:
        raise ScheduleError(
            f"{place}: {left} of the {least} replicas that the job needs would be left for good; "
            "write a crash, after which the replica comes back"
        )
    if not for_good and left >= least:
        raise ScheduleError(
            f"{place}: {left} replicas would train on, and time decides when it is back; write "
            f"replica_lost_for_ever, or min_replicas {left + 1}, for which the job waits"
        )
    if left < 1:
        raise ScheduleError(f"{place}: nobody would be left who holds the state; write more replicas")
