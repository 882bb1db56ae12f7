"""Draws random faults for a fuzzing case: kinds, onsets, targets and durations. Some are close in time.

Each case draws from only a subset of the kinds (swarm testing). So some cases have many faults of one kind
and none of another, which a uniform mixture would not give.
"""

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any, get_args

import msgspec

from ..points import POINTS, SHRINK_POINTS
from ..shape import RANKS_PER_HOST, RANKS_PER_RACK, JobShape
from ..vocabulary import KINDS, AnyFault, CheckpointDamaged, Crash, Hang, Phase, ScaleDown, ScaleUp
from ..vocabulary.transfer import Damage
from .promised import is_promised

HORIZONS = (60.0, 60.0, 120.0, 240.0)  # seconds in which faults begin
NUMBERS = (1, 1, 2, 2, 3, 3, 4, 5)  # of faults, before those are taken out that exceed what is promised
APART = (0.0, 0.0, 0.001, 0.01, 0.05, 0.1, 1.0, 5.0, 20.0, 40.0)  # seconds between faults of a cluster
KIND_ON, TIMED, POINTED = 0.2, 0.4, 0.25  # chances
# Chances of an arrangement; the others are left as drawn.
CLUSTERED, RETURNING, AROUND, FROM_STORAGE = 0.3, 0.15, 0.25, 0.05
HUNG_THERE = 0.4  # of those at a replica on its way back: one of its ranks hangs, which no round notices
PARTING = ("crash", "crash", "crash", "zombie", "pause", "partition", "partition", "link_flap",
           "hang", "hang",
           "store_lost_answer", "store_away", "store_leader_change", "gpu_lost",
           "launcher_early")  # fmt: skip
AIMS = {"partition": ("groups", "groups", "groups", "groups", "link", "building")}  # where not all alike
AT_COMMIT = (Phase.FTAR, Phase.VOTE, Phase.COMMIT, Phase.COMMIT, Phase.APPLY)
# The same moment, event by event: what one rank does last, before or after others know that it has.
JUST_THEN = (
    "ring.ack", "round.reduced", "round.measured", "vote.yes", "leader.voted", "store.commit", "store.taken",
    "leader.sealing", "seal.whole", "seal.lacking", "tree.apply", "apply.begin", "apply.done",
)  # fmt: skip
EXACTLY = 0.5  # of the faults around a commit
# The others need a job whose replicas can shrink: ``gpu_loss.py`` draws them.
COMMON_KINDS = [kind for kind in KINDS if kind not in ("gpu_broken", "gpu_repaired")]
COMMON_POINTS = [point for point in POINTS if point not in SHRINK_POINTS]


def draw_faults(r: Random, shape: JobShape, step_seconds: float) -> tuple[AnyFault, ...]:
    """Draw a few faults, at least one, that a job of ``shape`` must survive together."""
    while True:
        kinds = [kind for kind in COMMON_KINDS if r.random() < KIND_ON] or [r.choice(COMMON_KINDS)]
        horizon = r.choice(HORIZONS)
        number = r.choice(NUMBERS)
        drawn = [fault_of_kind(r, r.choice(kinds), shape, horizon, step_seconds) for _ in range(number)]
        drawn = _gone_before(r, _arranged(r, drawn, shape, horizon, step_seconds))
        kept: tuple[AnyFault, ...] = ()
        for fault in drawn:
            if is_promised((*kept, fault), shape):
                kept = (*kept, fault)
        if kept:
            return kept


def _arranged(
    r: Random, drawn: list[AnyFault], shape: JobShape, horizon: float, step_seconds: float
) -> list[AnyFault]:
    chance = r.random()
    if chance < CLUSTERED:
        first = r.choice(drawn)  # the others move close to it, in time or in steps
        return [_near(r, first, fault) for fault in drawn]
    if chance < CLUSTERED + RETURNING:
        return _on_its_way_back(r, drawn, shape, horizon)
    if chance < CLUSTERED + RETURNING + AROUND:
        return _around_a_commit(r, shape, horizon, step_seconds)
    if chance < CLUSTERED + RETURNING + AROUND + FROM_STORAGE:
        return [*_all_from_storage(r, shape), *drawn[:1]]
    return drawn


def fault_of_kind(r: Random, kind: str, shape: JobShape, horizon: float, step_seconds: float) -> AnyFault:
    """Draw a fault of ``kind`` that is valid for ``shape`` and begins within about ``horizon`` seconds."""
    values = draw_fields(r, kind, shape)
    onset = _onset(r, horizon, step_seconds)
    if "rank" in values and "point" in onset and POINTS[onset["point"]].where != "rank":
        values["rank"] = (values["rank"][0], 0)  # others never reach it
    return KINDS[kind](**onset, **values)


def draw_fields(r: Random, kind: str, shape: JobShape) -> dict[str, Any]:
    """Draw the fields of a fault of ``kind``, except its onset. If the kind has alternative target fields,
    only one of them is set."""
    cls = KINDS[kind]
    names = {field.name for field in msgspec.structs.fields(cls)} & DRAW.keys()
    parts_store = "one_way" in names  # other kinds with groups only part replicas from each other
    aims = AIMS.get(kind, cls.ONE_OF)
    if shape.replicas == 1:
        impossible = ("link",) if parts_store else ("link", "groups")
        aims = tuple(aim for aim in aims if aim not in impossible)
    aimed = {r.choice(aims)} if aims else set()
    values = {name: DRAW[name](r, shape) for name in sorted(names - set(cls.ONE_OF) | aimed)}
    if "groups" in aimed and not parts_store:
        values["groups"] = _apart(r, shape, shape.replicas - 1)
    return values


def _gone_before(r: Random, drawn: list[AnyFault]) -> list[AnyFault]:
    """Put a ``ScaleDown`` before each ``ScaleUp``, since an operator can only add a removed replica."""
    found: list[AnyFault] = []
    for fault in drawn:
        if isinstance(fault, ScaleUp):
            at = 0.0 if fault.at is None else round(r.uniform(0.0, fault.at), 1)
            found.append(ScaleDown(replica=fault.replica, at=at))
        found.append(fault)
    return found


def _onset(r: Random, horizon: float, step_seconds: float) -> dict[str, Any]:
    chance = r.random()
    if chance < TIMED:
        return {"at": round(r.uniform(0.0, horizon), r.choice((0, 1, 3)))}
    if chance < TIMED + POINTED:
        step = {"step": r.randint(1, int(horizon / step_seconds))} if r.random() < 0.5 else {}
        return {"point": r.choice(COMMON_POINTS), **step}
    return {"step": r.randint(0, int(horizon / step_seconds)), "phase": r.choice(list(Phase))}


def _on_its_way_back(r: Random, drawn: list[AnyFault], shape: JobShape, horizon: float) -> list[AnyFault]:
    """Add a crash, and delay the ``drawn`` faults until a replica fetches the state or is about to join."""
    returning = _rank(r, shape)
    crash = Crash(rank=returning, at=round(r.uniform(0.0, horizon), 1))
    phases = (Phase.FETCH, Phase.JOIN)
    others = [msgspec.structs.replace(f, at=None, step=0, phase=r.choice(phases), point=None) for f in drawn]
    if r.random() < HUNG_THERE:
        last = shape.ranks_per_replica - 1  # a leader's silence shows by its lease
        rank = (returning[0], r.randint(min(1, last), last))
        others.append(Hang(rank=rank, variant="never_joins", step=0, phase=r.choice(phases)))
    return [crash, *others]


def _around_a_commit(r: Random, shape: JobShape, horizon: float, step_seconds: float) -> list[AnyFault]:
    """Draw crashes, hangs and lost connections that all strike while one step is being committed. Only some
    replicas then learn of the commit, which tests what a rollback may discard."""
    step = r.randint(0, int(horizon / step_seconds))
    kinds = r.choices(PARTING, k=r.randint(2, shape.replicas + 1))
    drawn = [fault_of_kind(r, kind, shape, horizon, step_seconds) for kind in kinds]
    return [_at_commit(r, fault, step) for fault in drawn]


def _at_commit(r: Random, fault: AnyFault, step: int) -> AnyFault:
    if r.random() >= EXACTLY:
        return msgspec.structs.replace(fault, at=None, step=step, phase=r.choice(AT_COMMIT), point=None)
    point, rank = r.choice(JUST_THEN), getattr(fault, "rank", None)
    aimed = {"rank": (rank[0], 0)} if rank is not None and POINTS[point].where != "rank" else {}
    return msgspec.structs.replace(fault, at=None, step=step, phase=None, point=point, **aimed)


def _all_from_storage(r: Random, shape: JobShape) -> list[AnyFault]:
    """Damage shards of a checkpoint and crash all replicas, late enough that a checkpoint may exist."""
    at = round(r.uniform(100.0, 240.0), 1)
    spoilt = r.sample(range(shape.ranks_per_replica), r.randint(1, shape.ranks_per_replica))
    damages = r.choices(get_args(Damage), k=len(spoilt))
    damaged = [CheckpointDamaged(at=at, position=p, damage=d) for p, d in zip(spoilt, damages, strict=True)]
    return [*damaged, *(Crash(at=at, replica=replica) for replica in range(shape.replicas))]


def _near(r: Random, first: AnyFault, fault: AnyFault) -> AnyFault:
    if first.at is not None:
        at = round(first.at + r.choice(APART), 3)
        return msgspec.structs.replace(fault, at=at, step=None, phase=None, point=None)
    if first.point is not None and r.random() < 0.5:
        return msgspec.structs.replace(fault, at=None, step=first.step, phase=None, point=first.point)
    phase = first.phase if first.phase is not None and r.random() < 0.6 else r.choice(list(Phase))
    step = (first.step or 0) + r.choice((0, 0, 0, 1))
    return msgspec.structs.replace(fault, at=None, step=step, phase=phase, point=None)


def _seconds(r: Random, shape: JobShape) -> float:
    """Draw a duration that is below a chunk's timeout, near a round's timeout, or longer than a lease."""
    return round(r.uniform(*r.choice(((0.1, 5.0), (5.0, 60.0), (60.0, 200.0)))), 1)


def _groups(r: Random, shape: JobShape) -> tuple[tuple[Any, ...], ...]:
    few, rest = _apart(r, shape, shape.replicas)
    if not rest or r.random() < 0.6:
        rest = (*rest, "store")
    return (few, rest) if r.random() < 0.5 else (rest, few)


def _apart(r: Random, shape: JobShape, most: int) -> tuple[tuple[Any, ...], ...]:
    few = tuple(sorted(r.sample(range(shape.replicas), r.randint(1, most))))
    return (few, tuple(replica for replica in range(shape.replicas) if replica not in few))


def _link(r: Random, shape: JobShape) -> tuple[tuple[int, int], tuple[int, int]]:
    one, other = r.sample(range(shape.replicas), 2)
    position = r.randrange(shape.ranks_per_replica)
    return ((one, position), (other, position))


def _rank(r: Random, shape: JobShape) -> tuple[int, int]:
    return (r.randrange(shape.replicas), r.randrange(shape.ranks_per_replica))


def _block(ranks: int, r: Random, shape: JobShape) -> tuple[int, int]:
    replica, position = _rank(r, shape)
    return (replica, position // ranks)


DRAW: dict[str, Callable[[Random, JobShape], Any]] = {
    "rank": _rank,
    "host": partial(_block, RANKS_PER_HOST),
    "rack": partial(_block, RANKS_PER_RACK),
    "building": lambda r, shape: r.randrange(shape.buildings_used),
    "link": _link,
    "position": lambda r, shape: r.randrange(shape.ranks_per_replica),
    "gpus": lambda r, shape: (),  # every rank of a case stands for itself
    "period": lambda r, shape: r.choice((None, None, 2.0, 15.0)),
    "probability": lambda r, shape: None,  # a lasting fault needs recompute_every, which most cases lack
    "rate": lambda r, shape: r.choice((0.5, 0.9, 0.999, 1.001, 1.1, 2.0)),
    "jump": lambda r, shape: r.choice((-3600.0, -30.0, -0.5, 0.5, 30.0, 3600.0)),
    "share": lambda r, shape: r.choice((0.001, 0.05, 0.3, 0.9)),
    "damage": lambda r, shape: r.choice(("torn", "truncated", "missing")),
    "replica": lambda r, shape: r.randrange(shape.replicas),
    "variant": lambda r, shape: r.choice(("never_joins", "joins_and_stalls")),
    "part": lambda r, shape: r.choice(("compute", "link")),
    "factor": lambda r, shape: r.choice((1.5, 3.0, 20.0)),
    "duration": _seconds,
    "delay": _seconds,
    "seconds": _seconds,
    # A study of simulated GPU faults found under 40 % of flips single (arXiv 2605.04213).
    "bits": lambda r, shape: r.choice((1, 1, 1, 2, 2, 3, 8, 16)),
    "count": lambda r, shape: r.randint(1, 3),
    "versions": lambda r, shape: r.randint(1, 6),
    "groups": _groups,
    "sigterm": lambda r, shape: r.random() < 0.5,
    "one_way": lambda r, shape: r.random() < 0.4,
}
