"""Validates the faults of a run on mock GPUs, finds their target ranks, and draws random schedules."""

from __future__ import annotations

import random
from collections.abc import Sequence

import msgspec

from faultinject import POINTS, AnyFault, JobShape, kind_of, loads, ranks_of
from faultinject.live.effects import EFFECTS, NETWORK_KINDS, STORE_KINDS
from faultinject.live.injector import DEVICE_ERRORS
from faultinject.live.injector import struck_file as struck_file
from ftruntime.protocol.errors import ConfigError

KINDS = tuple(EFFECTS)
RANDOM_KINDS = ("crash", "pause", *DEVICE_ERRORS)  # hangs are left out, since each takes a whole timeout
RANK_KINDS = (*RANDOM_KINDS, "hang")  # each ends at most one life of each replica that it hits
# The rank at which one of these begins must run the program, and so cannot be folded.
GPU_KINDS = tuple(kind for kind in KINDS if kind not in ("crash", "pause", *NETWORK_KINDS, *STORE_KINDS))
STEP_POINTS = ("compute.launch", "compute.bucket", "round.measured", "apply.begin", "apply.done")
STEPS_APART = 3


def check_faults(faults: Sequence[AnyFault]) -> None:
    """Raise ConfigError if a fault has a kind or a point that only the emulator supports."""
    for index, fault in enumerate(faults):
        if kind_of(fault) not in KINDS:
            raise ConfigError(
                f"faults[{index}]: {kind_of(fault)} needs fthsdp emulate; a rehearsal has {', '.join(KINDS)}"
            )
        if fault.point and POINTS[fault.point].where == "driver":
            raise ConfigError(f"faults[{index}]: {fault.point} needs fthsdp emulate; name a point of a rank")


def is_shared(fault: AnyFault) -> bool:
    """Return whether the fault hits the network or the store, rather than processes."""
    return kind_of(fault) in (*NETWORK_KINDS, *STORE_KINDS)


def victims(fault: AnyFault, shape: JobShape) -> dict[int, int]:
    """Map each replica that the fault hits to the position of the rank at which the fault begins.

    The replica's other ranks stop or end with that rank. A fault without a target begins at any leader.
    """
    return dict(reversed(ranks_of(fault, shape))) or dict.fromkeys(range(shape.replicas), 0)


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
