"""Validates the faults of a run on mock GPUs, finds their target ranks, and draws random schedules."""

from __future__ import annotations

import random
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path

import msgspec

from faultinject import POINTS, AnyFault, JobShape, kind_of, load, loads, ranks_of, vocabulary
from faultinject.live.effects import EFFECTS, NETWORK_KINDS, STORE_KINDS
from faultinject.live.injector import DEVICE_ERRORS
from faultinject.live.injector import struck_file as struck_file
from faultinject.run_faults import STEP_POINTS as STEP_POINTS
from faultinject.run_faults import WHOLE_JOB_KINDS, draw_fault, families_for
from ftruntime.protocol.errors import ConfigError

JOB_KINDS = ("node_lost", *WHOLE_JOB_KINDS)
KINDS = (*EFFECTS, *JOB_KINDS)
RANDOM_KINDS = ("crash", "pause", *DEVICE_ERRORS)  # hangs are left out, since each takes a whole timeout
RANK_KINDS = (*RANDOM_KINDS, "hang", "node_lost")  # each ends at most one life of each replica that it hits
# The rank at which one of these begins must run the program, and so cannot be folded.
GPU_KINDS = tuple(kind for kind in EFFECTS if kind not in ("crash", "pause", *NETWORK_KINDS, *STORE_KINDS))
STEPS_APART = 3
SCHEDULE = "schedule.json"  # in the job's folder


def read_faults(file: Path | None, shape: JobShape) -> tuple[AnyFault, ...]:
    """Return the faults of the schedule in ``file``, if one is given. Raises ScheduleError."""
    kinds = vocabulary.KINDS | {kind: vocabulary.JOB_KINDS[kind] for kind in JOB_KINDS}
    return load(file, shape, kinds).faults if file else ()


def has_struck(folder: Path, index: int) -> bool:
    return struck_file(folder, index, "anywhere").exists()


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
    """Return the crashes of replicas that the loss of a node or job amounts to, or else just ``fault``."""
    if kind_of(fault) not in JOB_KINDS:
        return [fault]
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


def draw_node_faults(count: int, seed: int, shape: JobShape, gpus: Sequence[int]) -> tuple[AnyFault, ...]:
    """Return ``count`` random faults for a job on nodes, whose script runs at the positions ``gpus``. The
    first always takes one replica out, so that every run has a catch-up."""
    draw = random.Random(seed)
    families = families_for(shape)
    kinds = [draw.choice(draw.choice(families if index else families[:3])) for index in range(count)]
    return tuple(draw_fault(draw, kind, 1 + STEPS_APART * i, shape, gpus) for i, kind in enumerate(kinds))


def draw_faults(count: int, seed: int, shape: JobShape) -> tuple[AnyFault, ...]:
    """Return ``count`` random faults that each hit one rank, at steps 1, 4, 7 and so on."""
    draw = random.Random(seed)
    faults = []
    for index in range(count):
        kind = draw.choice(RANDOM_KINDS)
        rank = shape.rank_at(draw.randrange(shape.ranks))
        fault = {
            "kind": kind,
            "rank": rank,
            "step": 1 + STEPS_APART * index,
            "point": draw.choice(STEP_POINTS),
        }
        faults.append(fault | ({"duration": draw.randint(1, 5)} if kind == "pause" else {}))
    return loads(msgspec.json.encode({"schema": 1, "faults": faults}), shape).faults
