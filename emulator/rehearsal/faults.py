"""Validates the faults of a run on mock GPUs, finds their target ranks, and draws random schedules."""

from __future__ import annotations

import random
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path

from faultinject import POINTS, AnyFault, JobShape, kind_of, load, ranks_of, run_faults, vocabulary
from faultinject.live.effects import EFFECTS, NETWORK_KINDS, STORE_KINDS
from faultinject.live.injector import struck_file as struck_file
from faultinject.run_faults import (
    DISK_KINDS,
    DRAWN_KINDS,
    ENDS_A_REPLICA,
    OCCASIONAL_POINTS,
    SCHEDULER_KINDS,
    WHOLE_JOB_KINDS,
    families_for,
)
from faultinject.run_faults import STEP_POINTS as STEP_POINTS
from ftruntime.protocol.errors import ConfigError

JOB_KINDS = ("node_lost", *WHOLE_JOB_KINDS, *SCHEDULER_KINDS)
KINDS = (*EFFECTS, *JOB_KINDS, *DISK_KINDS)
RANK_KINDS = (*ENDS_A_REPLICA, "pause")  # each ends at most one life of each replica that it hits
# The rank at which one of these begins must run the program, and so cannot be folded.
GPU_KINDS = tuple(kind for kind in EFFECTS if kind not in ("crash", "pause", *NETWORK_KINDS, *STORE_KINDS))
STEPS_APART = 3
SCHEDULE = "schedule.json"  # in the job's folder


def read_faults(file: Path | None, shape: JobShape) -> tuple[AnyFault, ...]:
    """Return the faults of the schedule in ``file``, if one is given. Raises ScheduleError."""
    kinds = vocabulary.KINDS | {kind: vocabulary.JOB_KINDS[kind] for kind in (*JOB_KINDS, "disk_slow")}
    return load(file, shape, kinds).faults if file else ()


def has_struck(folder: Path, index: int) -> bool:
    return struck_file(folder, index, "anywhere").exists()


def missed_occasions(folder: Path, faults: Sequence[AnyFault]) -> list[int]:
    """Return the indices of the faults that waited in vain for a save or a recovery, while another fault was
    injected. That one may have changed who saves or recovers, so the run does not fail for these."""
    missed = [index for index in range(len(faults)) if not has_struck(folder, index)]
    return [at for at in missed if faults[at].point in OCCASIONAL_POINTS and len(missed) < len(faults)]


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


def as_crashes(fault: AnyFault, shape: JobShape) -> list[AnyFault]:
    """Return the crashes of replicas that the loss of a node or job amounts to, or else ``fault``, if
    the emulator knows its kind."""
    if kind_of(fault) not in JOB_KINDS:
        return [fault] if kind_of(fault) in vocabulary.KINDS else []
    onset = {name: getattr(fault, name) for name in ("at", "step", "phase", "point")}
    return [vocabulary.Crash(replica=replica, **onset) for replica in victims(fault, shape)]


def is_shared(fault: AnyFault) -> bool:
    """Return whether the fault hits the network or the store, rather than processes."""
    return kind_of(fault) in (*NETWORK_KINDS, *STORE_KINDS)


@lru_cache(1024)
def victims(fault: AnyFault, shape: JobShape) -> dict[int, int]:
    """Map each replica that the fault hits to the position of the rank at which the fault begins.

    The replica's other ranks stop or end with that rank. A fault without a target begins at any leader.
    """
    return dict(reversed(ranks_of(fault, shape))) or dict.fromkeys(range(shape.replicas), 0)


def draw_faults(
    count: int, seed: int, shape: JobShape, gpus: Sequence[int] = (), kinds: Sequence[str] = DRAWN_KINDS
) -> tuple[AnyFault, ...]:
    """Return ``count`` random faults for a job whose script runs at the positions ``gpus``, or else anywhere.
    The first always takes one replica out, so that every run has a catch-up."""
    draw = random.Random(seed)
    families = families_for(shape, kinds)
    firsts = [family for family in families if family[0] in ENDS_A_REPLICA]
    drawn = [draw.choice(draw.choice(families if index else firsts)) for index in range(count)]
    return run_faults.draw_faults(
        draw, [(kind, 1 + STEPS_APART * i) for i, kind in enumerate(drawn)], shape, gpus
    )
