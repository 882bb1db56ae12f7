"""Draws faults for a job of real processes on mock GPUs (``fthsdp run --replicas``).

Each is one that the job must survive, and begins in a start, a step, a save or the recovery from the fault
before it. Silent corruption is left out, since two replicas cannot outvote it.
"""

from collections.abc import Sequence
from random import Random
from typing import Any, Final, cast

from .fuzz.draw import draw_fields
from .live.effects import NETWORK_KINDS, STORE_KINDS
from .live.injector import DEVICE_ERRORS
from .onsets import PHASES, draw_duration, spread
from .points import POINTS
from .shape import JobShape
from .vocabulary import JOB_KINDS, KINDS, AnyFault, kind_of

STEP_POINTS: Final = ("compute.launch", "compute.bucket", "round.measured", "apply.begin", "apply.done")
COMMIT_POINTS: Final = ("round.reduced", "leader.voted", "store.commit")  # a leader reaches them in each step
SUMMING_POINT: Final = "ring.ack"  # between the first bucket and the last (``live/_partial_sums.py``)
WHOLE_JOB_KINDS: Final = ("all_replicas_crash", "job_killed", "all_replicas_raise")
SAVE_POINTS: Final = tuple(PHASES["save"].split())
SCHEDULER_KINDS: Final = ("notice", "launcher_killed")
DISK_KINDS: Final = ("disk_full", "disk_slow")
KILLS_A_RANK: Final = ("crash", "node_lost")  # at their point; a GPU fails only when it is next used
KILLS_THE_JOB: Final = ("all_replicas_crash", "job_killed", "launcher_killed")
ENDS_A_REPLICA: Final = (*KILLS_A_RANK, "hang", *DEVICE_ERRORS)
# These act in the script's loop. A full disk at the last save rightly fails the job.
ONLY_IN_STEPS: Final = ("hang", "all_replicas_raise", "disk_full", *DEVICE_ERRORS)
LONGEST_S: Final = 45.0  # these seconds are real, unlike the simulator's


def _points(phase: str, *prefixes: str) -> tuple[str, ...]:
    return tuple(point for point in PHASES[phase].split() if point.startswith(prefixes))


START_POINTS: Final = _points("start", "start.", "store.")
RESTART_POINTS: Final = _points("start", "start.", "store.register")  # which no running process reaches
FETCH_POINTS: Final = _points("recovery", "fetch.", "install.")
DONOR_POINTS: Final = _points("recovery", "donor.")
RESTORE_POINTS: Final = _points("recovery", "restore.")
# Which replica saves, serves a state or restores one depends on timing.
OCCASIONAL_POINTS: Final = (*SAVE_POINTS, *FETCH_POINTS, *DONOR_POINTS, *RESTORE_POINTS)
# A family is drawn first, or the many kinds of network faults would crowd out the rest.
FAMILIES: Final = (
    ("crash",),
    ("node_lost",),
    tuple(DEVICE_ERRORS),
    WHOLE_JOB_KINDS,
    ("pause", *NETWORK_KINDS),
    STORE_KINDS,
    SCHEDULER_KINDS,
    (*DISK_KINDS, "hang"),
)
# A slow source acts only in a recovery, so it is drawn only with one (``_aims.py``).
DRAWN_KINDS: Final = (*(kind for family in FAMILIES for kind in family), "donor_slow")


def families_for(shape: JobShape, kinds: Sequence[str] = DRAWN_KINDS) -> list[list[str]]:
    """Return those of ``kinds`` that a job of ``shape`` can meet, by family."""
    possible = set(kinds) - set(NETWORK_KINDS if shape.replicas == 1 else ())
    return list(filter(None, ([kind for kind in family if kind in possible] for family in FAMILIES)))


def draw_faults(
    r: Random, planned: Sequence[tuple[str, int]], shape: JobShape, gpus: Sequence[int] = ()
) -> tuple[AnyFault, ...]:
    """Draw a fault for each (kind, step) of ``planned``. One that hits a start or a recovery gets the
    step of the fault before it. A GPU fails only at one of the positions ``gpus``, if given."""
    faults: list[AnyFault] = []
    for kind, step in planned:
        faults.append(draw_fault(r, kind, step, shape, gpus, faults[-1] if faults else None))
    return tuple(faults)


def draw_fault(
    r: Random,
    kind: str,
    step: int,
    shape: JobShape,
    gpus: Sequence[int] = (),
    after: AnyFault | None = None,
) -> AnyFault:
    """Draw a fault of ``kind``. It begins in ``step``, or in any phase if it comes ``after`` another."""
    fields = _fields(r, kind, shape, gpus)
    has_target = kind in (*ENDS_A_REPLICA, *NETWORK_KINDS, "pause", "disk_full")
    at_leader = not has_target or fields.get("rank", (0, 1))[1] == 0
    phases: list[tuple[str, ...]] = [STEP_POINTS + COMMIT_POINTS]
    earlier: Any = after
    is_first_start = after is not None and (after.step or 0) <= 1
    if after is not None and kind not in ONLY_IN_STEPS:
        recovery = _recovery_from(after, shape)
        start = [START_POINTS] if is_first_start else [RESTART_POINTS] if recovery else []
        phases = [*start, *phases, SAVE_POINTS, *recovery]
    point = r.choice([point for point in r.choice(phases) if at_leader or POINTS[point].where == "rank"])
    if point in START_POINTS and is_first_start:
        step = 0
    elif point not in STEP_POINTS + COMMIT_POINTS + SAVE_POINTS:
        step = earlier.step
        if "rank" in fields and kind_of(earlier) in ENDS_A_REPLICA:
            fields["rank"] = (earlier.rank[0] + (point in DONOR_POINTS)) % shape.replicas, fields["rank"][1]
    return cast(AnyFault, (KINDS | JOB_KINDS)[kind](step=step, point=point, **fields))


def _recovery_from(fault: AnyFault, shape: JobShape) -> list[tuple[str, ...]]:
    """Return the phases that the job goes through because of ``fault``."""
    if fault.point in START_POINTS or kind_of(fault) not in (*ENDS_A_REPLICA, *WHOLE_JOB_KINDS, "notice"):
        return []
    has_survivors = kind_of(fault) in ENDS_A_REPLICA and shape.replicas > 1
    return [FETCH_POINTS, DONOR_POINTS] if has_survivors else [RESTORE_POINTS]


def _fields(r: Random, kind: str, shape: JobShape, gpus: Sequence[int]) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    if kind in (*ENDS_A_REPLICA, "disk_full"):
        # Leaders are few, and the two-phase commit depends on them.
        position = r.randrange(shape.ranks_per_replica) if r.randrange(4) else 0
        if gpus and kind in ("hang", *DEVICE_ERRORS):
            position = gpus[position % len(gpus)]
        fields["rank"] = r.randrange(shape.replicas), position
    elif kind in KINDS:
        fields = draw_fields(r, kind, shape)
    if "duration" in fields or kind in DISK_KINDS:
        fields["duration"] = min(LONGEST_S, draw_duration(r))
    if "seconds" in fields or kind == "disk_slow":
        fields["seconds"] = spread(r, 0.01, 5.0 if kind == "disk_slow" else 0.5)
    return fields
