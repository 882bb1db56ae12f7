"""Which faults of a schedule can strike a rehearsal, where, and random schedules of them."""

from __future__ import annotations

import random
from collections.abc import Sequence
from pathlib import Path

import msgspec

from faultinject import POINTS, AnyFault, JobShape, Phase, kind_of, loads, ranks_of
from ftruntime.protocol.errors import ConfigError

DEVICE_ERRORS = {
    "gpu_lost": "CUDA error: unspecified launch failure",
    "uncorrectable_ecc": "CUDA error: uncorrectable ECC error encountered",
    "out_of_memory": "CUDA out of memory",
}
OF_THE_GPU = ("hang", *DEVICE_ERRORS)
OF_A_RANK = ("crash", "pause", *OF_THE_GPU)
OF_THE_NETWORK = ("partition", "link_flap", "message_loss", "message_delay", "message_reorder")
OF_THE_STORE = ("store_away", "store_restart", "store_slow", "store_lost_answer")
KINDS = (*OF_A_RANK, *OF_THE_NETWORK, *OF_THE_STORE)
PHASE_POINTS = {
    Phase.PLAN: "compute.launch", Phase.FORWARD: "compute.launch", Phase.BACKWARD: "compute.bucket",
    Phase.FTAR: "compute.bucket", Phase.VOTE: "round.reduced", Phase.COMMIT: "round.measured",
    Phase.APPLY: "apply.begin", Phase.FETCH: "fetch.ask", Phase.JOIN: "install.begin",
}  # fmt: skip
STEP_POINTS = ("compute.launch", "compute.bucket", "round.measured", "apply.begin", "apply.done")
STEPS_APART = 3


def check_faults(faults: Sequence[AnyFault]) -> None:
    """Raises ConfigError for one that only the emulator has."""
    for index, fault in enumerate(faults):
        if kind_of(fault) not in KINDS:
            raise ConfigError(
                f"faults[{index}]: {kind_of(fault)} needs fthsdp emulate; a rehearsal has {', '.join(KINDS)}"
            )
        if fault.point and POINTS[fault.point].where == "driver":
            raise ConfigError(f"faults[{index}]: {fault.point} needs fthsdp emulate; name a point of a rank")


def is_shared(fault: AnyFault) -> bool:
    """Whether it has one onset for the whole job, and not one for each replica that it hits."""
    return kind_of(fault) not in OF_A_RANK


def victims(fault: AnyFault, shape: JobShape) -> dict[int, int]:
    """For each replica that is hit, the first position: the other ranks stop or end with that one.

    A fault that hits no rank begins at any leader.
    """
    return dict(reversed(ranks_of(fault, shape))) or dict.fromkeys(range(shape.replicas), 0)


def point_of(fault: AnyFault) -> str | None:
    return PHASE_POINTS[fault.phase] if fault.phase else fault.point


def struck_file(folder: Path, index: int, replica: int | None = None) -> Path:
    """It exists once the fault has struck the replica (None: the job), so that the next life is spared."""
    return folder / "lives" / f"fault-{index}-{'all' if replica is None else replica}"


def draw_faults(count: int, seed: int, shape: JobShape) -> tuple[AnyFault, ...]:
    """At steps 1, 4, 7 and so on. Hangs are left out, since each takes a whole timeout."""
    draw, faults = random.Random(seed), []
    for index in range(count):
        kind, rank = (
            draw.choice([k for k in OF_A_RANK if k != "hang"]),
            shape.rank_at(draw.randrange(shape.ranks)),
        )
        fault = {
            "kind": kind,
            "rank": rank,
            "step": 1 + STEPS_APART * index,
            "point": draw.choice(STEP_POINTS),
        }
        faults.append(fault | ({"duration": draw.randint(1, 5)} if kind == "pause" else {}))
    return loads(msgspec.json.encode({"schema": 1, "faults": faults}), shape).faults
