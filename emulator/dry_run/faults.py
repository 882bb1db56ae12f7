"""Validates the faults of a run on mock GPUs, finds their target ranks, and draws random schedules."""

import random
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from faultinject import POINTS, AnyFault, JobShape, kind_of, load, vocabulary
from faultinject.live._slow_fetch import LAG_STEPS
from faultinject.live.effects import EFFECTS, NETWORK_KINDS, STORE_KINDS
from faultinject.live.injector import struck_file as struck_file
from faultinject.run_faults import (
    COMMIT_POINTS,
    DISK_KINDS,
    DONOR_POINTS,
    DRAWN_KINDS,
    ENDS_A_REPLICA,
    FETCH_POINTS,
    KILLS_A_RANK,
    OCCASIONAL_POINTS,
    RESTART_POINTS,
    RESTORE_POINTS,
    SAVE_POINTS,
    SCHEDULER_KINDS,
    START_POINTS,
    WHOLE_JOB_KINDS,
    draw_fault,
    families_for,
)
from faultinject.run_faults import STEP_POINTS as STEP_POINTS
from ftruntime.protocol.errors import ConfigError
from ftruntime.system.files import read_number

ENDS_THE_JOB = (*WHOLE_JOB_KINDS, *SCHEDULER_KINDS)
JOB_KINDS = ("node_lost", *ENDS_THE_JOB)
KINDS = (*EFFECTS, *JOB_KINDS, *DISK_KINDS)
RANK_KINDS = (*ENDS_A_REPLICA, "pause")  # each ends at most one life of each replica that it hits
# The rank at which one of these begins must run the program, and so cannot be folded.
GPU_KINDS = tuple(kind for kind in EFFECTS if kind not in ("crash", "pause", *NETWORK_KINDS, *STORE_KINDS))
STEPS_APART = 3
RECOVERED_STEP = 5  # a replica that is lost in step 1 replays steps 2 to 4
# After these the others may commit the step, so that the loss of a replica shows only in the next.
SPARING_POINTS = (*COMMIT_POINTS, "round.measured", "apply.begin")
SCRIPT_STEPS = "lives/script-steps"
SCHEDULE = "schedule.json"  # in the job's folder
DRAWN = "drawn-faults"  # beside it, for other hosts: how many of the faults are random


def read_faults(file: Path | None, shape: JobShape) -> tuple[AnyFault, ...]:
    """Return the faults of the schedule in ``file``, if one is given. Raises ScheduleError."""
    kinds = vocabulary.KINDS | {kind: vocabulary.JOB_KINDS[kind] for kind in (*JOB_KINDS, "disk_slow")}
    return load(file, shape, kinds).faults if file else ()


def has_struck(folder: Path, index: int) -> bool:
    return struck_file(folder, index, "anywhere").exists()


def script_steps(folder: Path) -> int:
    """Return the last step that the script has asked for, which the job may have passed, or 0."""
    return read_number(folder / SCRIPT_STEPS)


def missed_occasions(folder: Path, faults: Sequence[AnyFault]) -> list[int]:
    """Return the indices of the faults that waited in vain for a save or a recovery, while another fault was
    injected. That one may have changed who saves or recovers, so the run does not fail for these."""
    missed = [index for index in range(len(faults)) if not has_struck(folder, index)]
    return [at for at in missed if _is_occasional(faults[at]) and len(missed) < len(faults)]


def _is_occasional(fault: AnyFault) -> bool:
    return fault.point in OCCASIONAL_POINTS or (fault.point in RESTART_POINTS and bool(fault.step))


def check_faults(faults: Sequence[AnyFault], has_nodes: bool = False) -> None:
    """Raise ConfigError if a fault has a kind or a point that this run does not support."""
    for index, fault in enumerate(faults):
        if kind_of(fault) not in KINDS:
            raise ConfigError(
                f"faults[{index}]: {kind_of(fault)} needs fthsdp emulate; a dry run has {', '.join(KINDS)}"
            )
        if kind_of(fault) == "node_lost" and not has_nodes:
            raise ConfigError(f"faults[{index}]: node_lost needs a job on nodes: give --nodes")
        if getattr(fault, "folder", "same") != "same" or getattr(fault, "operation", 0):
            raise ConfigError(f"faults[{index}]: folder and operation need fthsdp crashtest: leave them out")
        if fault.point and POINTS[fault.point].where == "driver":
            raise ConfigError(f"faults[{index}]: {fault.point} needs fthsdp emulate; name a point of a rank")


def is_shared(fault: AnyFault) -> bool:
    """Return whether the fault hits the network or the store, rather than processes."""
    return kind_of(fault) in (*NETWORK_KINDS, *STORE_KINDS)


@lru_cache(1024)
def victims(fault: AnyFault, shape: JobShape) -> dict[int, int]:
    """Map each replica that the fault hits to the position of the rank at which the fault begins.

    The replica's other ranks stop or end with that rank. A fault without a target begins at any leader.
    """
    return dict(reversed(fault.target().ranks(shape))) or dict.fromkeys(range(shape.replicas), 0)


def draw_faults(
    count: int, seed: int, shape: JobShape, gpus: Sequence[int] = (), kinds: Sequence[str] = DRAWN_KINDS
) -> tuple[AnyFault, ...]:
    """Return ``count`` random faults for a job whose script runs at the positions ``gpus``, or else anywhere.
    The first always takes one replica out. A longer script gets them as ``spread_out`` returns them."""
    draw = random.Random(seed)
    families = families_for(shape, kinds)
    firsts = [family for family in families if family[0] in ENDS_A_REPLICA]
    drawn = [draw.choice(draw.choice(families if index else firsts)) for index in range(count)]
    faults: list[Any] = []
    for index, kind in enumerate(drawn):
        # After a fault of step 0, the next may hit any start, and the job's first recovery.
        after = replace(faults[-1], step=0) if faults else None
        fault: Any = draw_fault(draw, kind, 1 + STEPS_APART * index, shape, gpus, after)
        if index > 1 and fault.point in RESTART_POINTS and kind_of(faults[-1]) in ENDS_A_REPLICA:
            fault = replace(fault, step=faults[-1].step)  # which adds no step, since the others wait
            if kind in ENDS_A_REPLICA:
                fault = replace(fault, rank=(faults[-1].rank[0], fault.rank[1]))
        faults.append(fault)
    return tuple(faults)


def spread_out(drawn: Sequence[Any], shape: JobShape, until: int) -> tuple[AnyFault, ...] | None:
    """Move the faults of ``draw_faults``, so that the first has a long recovery, and those in recoveries wait
    for the fault before them. Return None if the job might then need more than the script's ``until`` steps:
    a script may fail beyond its end."""
    if shape.replicas == 1:
        return _spread(drawn, shape, until, 0)
    # A loss before the first pass saves a step, but does not test the point that was drawn.
    early = [replace(drawn[0], step=0, point=STEP_POINTS[0]), *drawn[1:]]
    return _spread(drawn, shape, until, RECOVERED_STEP) or _spread(early, shape, until, RECOVERED_STEP - 1)


def _spread(drawn: Sequence[Any], shape: JobShape, until: int, recovered: int) -> tuple[AnyFault, ...] | None:
    """The replica that is lost first trains again in the step ``recovered``."""
    faults: list[Any] = []
    needed = recovered
    for fault in drawn:
        # The last replay goes on while the next step begins.
        step = max(1 + STEPS_APART * len(faults), recovered + (kind_of(fault) in ENDS_THE_JOB))
        if not faults:
            fault = replace(fault, step=0) if fault.point in SPARING_POINTS else fault
            needed = fault.step + _steps_to_return(fault) + LAG_STEPS * bool(recovered)
        elif fault.point in (*FETCH_POINTS, *DONOR_POINTS, *RESTORE_POINTS):
            fault = replace(fault, step=faults[-1].step)
            if fault.step >= recovered:
                needed += STEPS_APART
            elif _leaves_a_source(fault, shape):  # the recovery may begin anew
                recovered, needed = recovered + LAG_STEPS + 1, needed + LAG_STEPS + 1
            else:
                fault = replace(fault, step=step, point=STEP_POINTS[0])
                needed = max(needed + 1, step + _steps_to_return(fault))
        elif fault.point not in START_POINTS:
            # A fault that is moved past one save waits for the next.
            waited = step if fault.point in SAVE_POINTS and step > fault.step else 0
            fault = replace(fault, step=step)
            needed = max(needed + 1, step + waited + _steps_to_return(fault))
        faults.append(fault)
    return tuple(faults) if needed <= until else None


def _steps_to_return(fault: AnyFault) -> int:
    """Return the most steps, from that of ``fault`` on, until a replica that it takes out has trained."""
    points = STEP_POINTS if kind_of(fault) in KILLS_A_RANK else STEP_POINTS[:1]
    is_at_once = kind_of(fault) in ENDS_A_REPLICA and fault.point in set(points) - set(SPARING_POINTS)
    return STEPS_APART + (not is_at_once)


def _leaves_a_source(fault: AnyFault, shape: JobShape) -> bool:
    """Return whether some replica that holds the state lives through ``fault``, which hits a recovery."""
    if kind_of(fault) in KILLS_A_RANK:
        return fault.point in FETCH_POINTS or shape.replicas > 2
    return kind_of(fault) not in ENDS_THE_JOB
