"""Says which kinds of fault a rehearsal supports and where they strike, and draws random schedules."""

from __future__ import annotations

import random
from collections.abc import Sequence
from pathlib import Path

import msgspec

from faultinject import POINTS, AnyFault, Fault, JobShape, Phase, kind_of, loads, ranks_of
from ftruntime.protocol.errors import ConfigError

DEVICE_ERRORS = {
    "gpu_lost": "CUDA error: unspecified launch failure",
    "uncorrectable_ecc": "CUDA error: uncorrectable ECC error encountered",
    "out_of_memory": "CUDA out of memory",
}
GPU_KINDS = ("hang", *DEVICE_ERRORS)
RANK_KINDS = ("crash", "pause", *GPU_KINDS)
NETWORK_KINDS = ("partition", "link_flap", "message_loss", "message_delay", "message_reorder")
STORE_KINDS = ("store_away", "store_restart", "store_slow", "store_lost_answer")
KINDS = (*RANK_KINDS, *NETWORK_KINDS, *STORE_KINDS)
PHASE_POINTS = {
    Phase.PLAN: "compute.launch",
    Phase.FORWARD: "compute.launch",
    Phase.BACKWARD: "compute.bucket",
    Phase.FTAR: "compute.bucket",
    Phase.VOTE: "round.reduced",
    Phase.COMMIT: "round.measured",
    Phase.APPLY: "apply.begin",
    Phase.FETCH: "fetch.ask",
    Phase.JOIN: "install.begin",
}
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
    """Return whether the fault begins once for the whole job, rather than once in each replica that it
    hits."""
    return kind_of(fault) not in RANK_KINDS


def victims(fault: AnyFault, shape: JobShape) -> dict[int, int]:
    """Map each replica that the fault hits to the position at which it begins.

    The replica's other ranks stop or end with that rank. A fault without a target begins at any leader.
    """
    return dict(reversed(ranks_of(fault, shape))) or dict.fromkeys(range(shape.replicas), 0)


def point_of(fault: Fault) -> str | None:
    """Return the named point at which the fault begins, or None if it begins at a time."""
    return PHASE_POINTS[fault.phase] if fault.phase else fault.point


def struck_file(folder: Path, index: int, replica: int | None = None) -> Path:
    """Return the file that marks a fault as having struck a replica, or the job if ``replica`` is None.

    Restarted processes see the file and do not repeat the fault.
    """
    return folder / "lives" / f"fault-{index}-{'all' if replica is None else replica}"


def draw_faults(count: int, seed: int, shape: JobShape) -> tuple[AnyFault, ...]:
    """Draw ``count`` faults of ranks, at steps 1, 4, 7 and so on. Hangs are left out, since each takes a
    whole timeout."""
    draw = random.Random(seed)
    faults = []
    for index in range(count):
        kind = draw.choice([k for k in RANK_KINDS if k != "hang"])
        rank = shape.rank_at(draw.randrange(shape.ranks))
        fault = {
            "kind": kind,
            "rank": rank,
            "step": 1 + STEPS_APART * index,
            "point": draw.choice(STEP_POINTS),
        }
        faults.append(fault | ({"duration": draw.randint(1, 5)} if kind == "pause" else {}))
    return loads(msgspec.json.encode({"schema": 1, "faults": faults}), shape).faults
