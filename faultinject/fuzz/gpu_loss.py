"""Draws fuzzing cases in which GPUs stay broken, and other faults occur while replicas run on fewer GPUs or
return to full size."""

from random import Random
from typing import Any

import msgspec

from ..points import SHRINK_POINTS
from ..shape import JobShape
from ..vocabulary import AnyFault, GpuBroken
from .draw import APART, COMMON_KINDS, PARTING, fault_of_kind
from .promised import is_promised

LAST_ONSET_S = 300.0


def draw_policy(r: Random, replicas: int) -> dict[str, Any]:
    """Draw the settings of a job that loses GPUs. Restarts are short, so it has time to shrink and grow."""
    ranks = r.choice((2, 2, 3, 4))
    job: dict[str, Any] = {
        "ranks_per_replica": ranks,
        "min_replicas": r.choice((1, replicas - 1, r.randint(1, replicas))),
        "restart_seconds": r.choice((10.0, 40.0)),
        "spare_hosts": r.choice((0, 0, 0, 1)),
        "batch": r.choice(("elastic", "elastic", "constant")),
    }
    job |= r.choice(({}, {"samples_per_step": 8}, {"samples_per_step": 2 * ranks, "microbatch": ranks}))
    if r.random() < 0.5:  # a small share makes its stream lag within a few steps
        job |= {"streams": replicas, "overrides": {"max_stream_lag": 4}}
    by_domain = {"on_gpu_loss": "shrink"}
    by_gpu = {**by_domain, "shrink_by": "gpu", "domain_gpus": 2, "extra_power": r.choice((0.0, 0.3))}
    policies: list[dict[str, Any]] = [by_domain, by_gpu, {}]
    return job | r.choices(policies, weights=(6, 3, 1))[0]


def draw_gpu_losses(r: Random, shape: JobShape, step_seconds: float) -> tuple[AnyFault, ...]:
    """Draw broken GPUs and a few other faults. Repairs end close together, so replicas grow at once."""
    repaired_at = round(r.uniform(100.0, LAST_ONSET_S - max(APART)), 1)
    faults: list[AnyFault] = []
    for replica in r.choices(range(shape.replicas), k=r.randint(1, shape.replicas + 1)):
        at = r.choice((0.0, round(r.uniform(0.0, 90.0), 1), round(r.uniform(0.0, 90.0), 1)))
        duration = round(repaired_at + r.choice(APART) - at, 3)
        faults.append(
            GpuBroken(rank=(replica, r.randrange(shape.ranks_per_replica)), at=at, duration=duration)
        )
        if r.random() < 0.3:
            early = fault_of_kind(r, "gpu_repaired", shape, repaired_at, step_seconds)
            faults.append(msgspec.structs.replace(early, replica=replica))
    for _ in range(r.randint(0, 3)):
        kind = r.choice(r.choice((COMMON_KINDS, [*PARTING, "gpu_broken"])))
        fault = _aimed(r, fault_of_kind(r, kind, shape, LAST_ONSET_S, step_seconds), repaired_at)
        if is_promised((*faults, fault), shape):
            faults.append(fault)
    return tuple(faults)


def _aimed(r: Random, fault: AnyFault, repaired_at: float) -> AnyFault:
    """Return ``fault`` with a randomly chosen trigger: a point in the protocol for shrinking a replica, a
    time just after the GPU's repair, or its original trigger."""
    chance = r.random()
    if chance < 0.4:
        rank = getattr(fault, "rank", None)
        leader = {} if rank is None else {"rank": (rank[0], 0)}
        point = r.choice(SHRINK_POINTS)
        return msgspec.structs.replace(fault, at=None, step=None, phase=None, point=point, **leader)
    if chance < 0.7:
        at = round(repaired_at + r.choice(APART), 3)
        return msgspec.structs.replace(fault, at=at, step=None, phase=None, point=None)
    return fault
