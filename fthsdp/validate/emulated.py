"""A job file as an emulation that runs in minutes: two ranks stand for each replica.

What a failure costs does not depend on how many ranks of a replica are run, only on whether the rank that
fails is the replica's leader. So rank 0 stands for itself and rank 1 for all others; faults are drawn for
the whole job and moved to these two, and restarts take as long as those of the whole replica. A test checks
such a run against a folded one with every rank (``tests/emulator/validate/test_emulated.py``).
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

import faultinject
from emulator.config.settings import RunSettings
from faultinject import AnyFault, JobShape
from faultinject.model import Patterns
from faultinject.recorded import gap_seconds, replayed
from faultinject.recovery import FIRST_STEP_S, WARM_ALLOCATION_S, recovery
from faultinject.restart import communicator_init_seconds
from faultinject.spares import broken_gpus, with_repairs, with_spares
from faultinject.vocabulary import GpuBroken
from ftruntime.protocol.config import JobConfig

from .job import GIB, GPUS_PER_HOST, Job
from .record import scale_of
from .sizes import sizes

RANKS = 2
ROOM_GIB = 64.0  # of a mock GPU beside the state: whether the real one has room is judged by ``capacity.py``


def settings_of(job: Job, seed: int) -> RunSettings:
    """The emulation of one seed. Raises ConfigError for settings that cannot run, as time-outs."""
    ranks, runtime = min(RANKS, job.ranks_per_replica), job.runtime
    state = sizes(job).state / GIB
    settings = RunSettings(
        replicas=job.layout.replicas,
        ranks_per_replica=ranks,
        min_replicas=job.min_replicas,
        steps=steps_of(job),
        seed=seed,
        faults="table",
        mtbf_minutes=mtbf_seconds(job) / 60,
        catch_up=runtime.catch_up,
        gradient_retention=runtime.gradient_retention,
        batch=runtime.batch,
        samples_per_step=runtime.microbatches,
        checkpoint_every=runtime.checkpoint_every,
        step_seconds=job.model.step_seconds,
        buildings=job.cluster.buildings,
        restart_seconds=away_seconds(job),
        restart_ranks=job.ranks_per_replica,
        state_gib=state,
        host_gbps=job.cluster.host_gbps / min(GPUS_PER_HOST, job.ranks_per_replica),
        hbm_gib=state + ROOM_GIB,
        fold=True,
        overrides=_overrides(job),
        **_last_bucket(job),
    )
    return (_shrinking(job, settings) if job.shrinks else settings).check()


def _shrinking(job: Job, settings: RunSettings) -> RunSettings:
    """A microbatch gets a sample for each GPU, so that a domain that is left out takes its part along."""
    gpus, shrink = job.ranks_per_replica, job.shrink
    return replace(
        settings,
        on_gpu_loss="shrink",
        shrink_by=shrink.by,
        domain_gpus=shrink.domain_gpus,
        extra_power=shrink.extra_power if shrink.by == "gpu" else 0.0,
        reshard_seconds=shrink.reshard_seconds,
        spare_hosts=job.layout.spare_hosts,
        microbatch=gpus,
        samples_per_step=gpus * settings.samples_per_step,
        overrides={**settings.overrides, "max_stream_lag": gpus * JobConfig().max_stream_lag},
    )


def steps_of(job: Job) -> int:
    """The number of steps that one run commits."""
    return max(1, round(job.run.hours * 3600 / job.model.step_seconds))


def _overrides(job: Job) -> dict[str, object]:
    window = job.runtime.window
    return {
        "timeouts": job.runtime.timeouts,
        "catch_up": {"window": window},
        "chain_limit": max(256, 2 * window),
    }


def _last_bucket(job: Job) -> dict[str, Any]:
    """Of all buckets only the last is exchanged when the backward pass is over; the others are hidden
    behind it (``capacity.py`` judges whether). A chunk for each partition is enough to take as long."""
    mib = max(1, math.ceil(sizes(job).gradients / job.model.buckets / 2**20))
    return {"buckets": 1, "bucket_mib": mib, "chunk_mib": math.ceil(mib / job.layout.replicas)}


def shape_of(job: Job) -> JobShape:
    """The whole job, as faults see it."""
    return job.shape


def mtbf_seconds(job: Job) -> float:
    """Between failures of the whole job: as recorded and scaled to its size, or the job file's, or the
    published figure for its size."""
    if job.recorded:
        return gap_seconds(job.recorded) / scale_of(job)
    minutes = job.failures.mtbf_minutes
    return faultinject.default_mtbf(shape_of(job)) if minutes is None else minutes * 60


def away_seconds(job: Job) -> float:
    """Downtime after a failure, of a replica or a whole synchronous job: the job file's value, or the
    published time for the job's size.

    Published totals cover 16,384 GPUs and more. The default is at least the sum of host allocation,
    communicator setup and a first step.
    """
    gpus = job.cluster.gpus
    parts = WARM_ALLOCATION_S + communicator_init_seconds(job.ranks_per_replica) + FIRST_STEP_S
    return job.failures.restart_seconds or max(parts, recovery(gpus, cold=False).seconds)


def faults_of(job: Job, seed: int) -> Iterator[tuple[AnyFault, ...]]:
    """The faults of the whole job, mapped to the ranks that are emulated."""
    found = _recorded(job, seed) if job.recorded else drawn_faults(job, seed)
    if job.shrinks:
        found = faults_with_repairs(job, seed)
    elif job.layout.spare_hosts is not None:
        found = with_spares(found, job.layout.spare_hosts, 3600 * job.failures.repair_hours)
    ranks = min(RANKS, job.ranks_per_replica)
    return (tuple(moved(fault, ranks) for fault in faults) for faults in found)


def faults_with_repairs(job: Job, seed: int) -> Iterator[tuple[AnyFault, ...]]:
    """Failures of a job that has already run for as long as a repair takes: the GPUs that are still in
    repair break at time 0. A few hours that began with all GPUs whole would never run out of spares."""
    repair_s, shape = 3600 * job.failures.repair_hours, job.shape
    for faults in with_repairs(_recorded(job, seed) if job.recorded else drawn_faults(job, seed), repair_s):
        at = faults[0].at or 0.0
        named = [replace(f, gpus=broken_gpus(f, shape)[1]) if isinstance(f, GpuBroken) else f for f in faults]
        if at > repair_s:
            yield tuple(replace(f, at=round((f.at or at) - repair_s, 3)) for f in named)
        elif at > 0:
            yield from (
                (replace(f, at=0.0, duration=at, cause=""),) for f in named if isinstance(f, GpuBroken)
            )


def drawn_faults(job: Job, seed: int) -> Iterator[tuple[AnyFault, ...]]:
    patterns = Patterns(**{name: getattr(job.failures, name) for name in Patterns.__struct_fields__})
    return faultinject.interruptions(
        shape_of(job), seed=seed, mtbf_seconds=mtbf_seconds(job), patterns=patterns
    )


def _recorded(job: Job, seed: int) -> Iterator[tuple[AnyFault, ...]]:
    """Each seed continues in the failure trace where the previous one ended."""
    begin = seed * 3600 * job.run.hours
    return replayed(job.recorded, job.shape, seed=seed, begin=begin, scale=scale_of(job))


def moved(fault: AnyFault, ranks: int) -> AnyFault:
    """``fault`` where only ``ranks`` of a replica are run: at rank 0 if it hits the leader, else at
    another."""
    rank = getattr(fault, "rank", None)
    if rank is not None:
        return replace(fault, rank=(rank[0], _stand_in(rank[1], ranks)))
    for name in ("host", "rack"):
        place = getattr(fault, name, None)
        if place is not None and place[1]:
            # The first host or rack has the leader and all that are run; any other has ranks that are not.
            return replace(fault, **{name: None, "rank": (place[0], _stand_in(place[1], ranks))})
    return fault


def _stand_in(position: int, ranks: int) -> int:
    return 0 if position == 0 or ranks == 1 else 1 + (position - 1) % (ranks - 1)
