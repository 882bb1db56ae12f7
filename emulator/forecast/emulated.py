"""Converts a job file to emulator settings with only two ranks per replica, so that a run takes seconds.

The cost of a failure does not depend on how many ranks of a replica are emulated. It matters only whether the
failed rank is the replica's leader. So rank 0 stands for the leader, and rank 1 for all other ranks. Faults
are drawn for the full-size job and then moved to these two ranks. A restart takes as long as that of a
full-size replica. ``tests/emulator/forecast/test_emulated.py`` compares such a run with a folded run of all
ranks.
"""

import math
from collections import deque
from collections.abc import Iterator
from random import Random

from msgspec.structs import replace

import faultinject
from emulator.forecast.recorded import gap_seconds, replayed, strike_seconds
from emulator.forecast.recovery import FIRST_STEP_S, WARM_ALLOCATION_S, whole_restart_seconds
from emulator.virtual.config.settings import RunSettings
from emulator.virtual.job.hub import APPLY_S
from faultinject import AnyFault
from faultinject.causes import CAUSES
from faultinject.fuzz.settings import OF_A_TRAINER
from faultinject.restart import communicator_init_seconds
from faultinject.spares import Interruption, broken_gpus, with_repairs
from faultinject.vocabulary import Crash, Drain, GpuBroken, Hang, Pause
from ftruntime.launch.rules.supervisor import LOST_HOST_S
from ftruntime.protocol.config import JobConfig

from .job import GIB, PlannedJob
from .record import failure_share, scale_of
from .sizes import sizes, traffic_bytes

RANKS = 2
HANG_CAUSE = "NCCL time-out"
HOST_CAUSES = ("host maintenance", "kernel", "reboot")
SILENT_NODE_S = 10.0  # The launcher gives a node up after this time (docs/cluster.md).
LEAD_STEPS = 3  # A run trains this many steps before the logged or rare failure that it begins with.
GOLDEN_RATIO = (5**0.5 - 1) / 2  # Its multiples spread any number of seeds evenly over a log.
ROOM_GIB = 64.0  # of a mock GPU beside the state: whether the real one has room is judged by ``capacity.py``
_FATAL_SHARE = sum(
    cause.percent * percent / 100
    for cause in CAUSES
    for make, percent in cause.outcomes.items()
    if isinstance(make(Random(0), (0, 0), 0.0, cause.name)[-1], Crash | Hang)
) / sum(cause.percent for cause in CAUSES)


def settings_of(job: PlannedJob, seed: int) -> RunSettings:
    """Return the settings that emulate one seed of a job. Raises ConfigError if they cannot run."""
    runtime = job.runtime
    state = sizes(job).state / GIB
    bucket_mib = max(1, math.ceil(traffic_bytes(job) / job.model.buckets / 2**20))
    settings = RunSettings(
        replicas=job.layout.replicas,
        ranks_per_replica=RANKS,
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
        buildings=job.buildings,
        uplink_gbps=job.cluster.uplink_gbps,
        restart_seconds=away_seconds(job),
        restart_backoff=False,  # The real launcher's is a second, and a measured restart includes it.
        restart_rules=1,  # A job that is given up would be submitted again.
        delays_overlap=True,
        restart_ranks=job.ranks_per_replica,
        state_gib=state,
        host_gbps=job.cluster.host_gbps / min(job.cluster.gpus_per_host, job.ranks_per_replica),
        hbm_gib=state + ROOM_GIB,
        fold=True,
        overrides={
            **OF_A_TRAINER,  # with the next three, a Trainer's defaults on GPUs
            "prove": True,
            "served_rounds": 1,
            "ftar": {"sums": "ftar"},
            "timeouts": runtime.timeouts,
            "catch_up": {"window": runtime.window},
            "chain_limit": max(256, 2 * runtime.window),
        },
        buckets=1,  # The others are hidden behind the backward pass, which ``capacity.py`` checks.
        bucket_mib=bucket_mib,
        chunk_mib=math.ceil(bucket_mib / job.layout.replicas),
    )
    settings = (_shrinking(job, settings) if job.shrinks else settings).check()
    # The job's step includes the optimizer, whose time the emulator adds to ``step_seconds``.
    return replace(settings, step_seconds=max(settings.step_seconds - APPLY_S, settings.step_seconds / 2))


def _shrinking(job: PlannedJob, settings: RunSettings) -> RunSettings:
    """Return ``settings`` changed so that replicas continue on fewer GPUs after a GPU fails. A microbatch
    gets one sample per GPU, so that a replica's samples fall in proportion to the GPUs that it loses."""
    gpus, shrink = job.ranks_per_replica, job.shrink
    return replace(
        settings,
        on_gpu_loss="shrink",
        shrink_by=shrink.by,
        domain_gpus=shrink.domain_gpus,
        extra_power=shrink.extra_power if shrink.by == "gpu" else 0.0,
        attention_share=shrink.attention_share if shrink.by == "gpu" else 0.0,
        reshard_seconds=shrink.reshard_seconds,
        spare_hosts=job.layout.spare_hosts,
        microbatch=gpus,
        samples_per_step=gpus * settings.samples_per_step,
        overrides={**settings.overrides, "max_stream_lag": gpus * JobConfig().max_stream_lag},
    )


def steps_of(job: PlannedJob) -> int:
    """Return the number of steps in one run, including those that are skipped."""
    return max(2 * LEAD_STEPS, round(job.run.hours * 3600 / job.model.step_seconds))


def mtbf_seconds(job: PlannedJob) -> float:
    """Return the mean time between failures of the whole job. It comes from the failure log, scaled to the
    job's size. Without a log it is the job file's value, or else the published figure."""
    if job.recorded:
        return gap_seconds(job.recorded) / failure_share(job)
    minutes = job.failures.mtbf_minutes
    return faultinject.default_mtbf(job.shape) if minutes is None else minutes * 60


def away_seconds(job: PlannedJob) -> float:
    """Return how long a replica, or a whole synchronous job, is down after a failure: the job file's value,
    or the published time for the job's size.

    The published restart times are for jobs of 16,384 GPUs and more. For any size, the default is at least
    the time to allocate hosts, set up communicators and run a first step.
    """
    parts = WARM_ALLOCATION_S + communicator_init_seconds(job.ranks_per_replica) + FIRST_STEP_S
    return job.failures.restart_seconds or max(parts, whole_restart_seconds(job.cluster.gpus, cold=False))


def faults_of(job: PlannedJob, seed: int) -> Iterator[Interruption]:
    """Return the faults of the whole job, mapped to the ranks that are emulated.

    A replica that restarts always finds a spare host: a shortage takes days to build up, and is computed in
    ``availability.py``.
    """
    return as_emulated(job, whole_faults_of(job, seed))


def whole_faults_of(job: PlannedJob, seed: int) -> Iterator[Interruption]:
    """Return the faults of one seed, at the ranks of the whole job."""
    early_s = early_seconds(job, seed)
    return (
        tuple(replace(f, at=round(f.at - early_s, 3)) if f.at and early_s else f for f in faults)
        for faults in _at_their_times(job, seed)
    )


def early_seconds(job: PlannedJob, seed: int) -> float:
    """Return by how much a seed's failures are brought forward, so that the run meets one however rare they
    are. That changes no forecast's mean, which is the cost of a failure times their rate."""
    step_s = job.model.step_seconds
    first_s = next((faults[0].at for faults in _at_their_times(job, seed) if faults[0].at), 0.0)
    if job.burst_at is not None or first_s < 3600 * job.run.hours - away_seconds(job):
        return 0.0
    return max(0, int(first_s / step_s) - LEAD_STEPS) * step_s


def _at_their_times(job: PlannedJob, seed: int) -> Iterator[Interruption]:
    if job.shrinks:
        return faults_with_repairs(job, seed)
    return _interruptions(job, seed, _begin_seconds(job, seed), None)


def as_emulated(job: PlannedJob, interruptions: Iterator[Interruption]) -> Iterator[Interruption]:
    """Return faults that cost the emulated ranks what ``interruptions`` would cost the real job."""
    round_s = settings_of(job, 0).job_config().timeouts.round
    return (
        tuple(moved(as_a_real_hang(fault, job.layout.replicas, round_s)) for fault in faults)
        for faults in _silent_first(interruptions, silent_host_seconds(job))
    )


def as_a_real_hang(fault: AnyFault, replicas: int, round_s: float) -> AnyFault:
    """Return a fault that costs what ``fault`` would in a real job, if that is a hang.

    An emulated hang freezes the whole process, whereas a real rank's protocol thread keeps running. So its
    leader does not end the replica, and the launcher does after ``round_s``, as for a frozen leader. Unlike a
    frozen replica, the only one can save first.
    """
    if not isinstance(fault, Hang):
        return fault
    if replicas == 1:
        return Drain(replica=0, duration=round_s, sigterm=True, at=fault.at, cause=fault.cause)
    return replace(fault, rank=(fault.rank[0], 0))


def fatal_share(job: PlannedJob) -> float:
    """Return the share of the job's failures after which a replica restarts."""
    if job.recorded:
        return sum(event.effect != "flap" for event in job.recorded) / len(job.recorded)
    return job.failures.bursts + (1 - job.failures.bursts) * _FATAL_SHARE


def hang_share(job: PlannedJob) -> float:
    """Return the share of the job's failures that are hangs."""
    return _share(job, ("hang", "hang and repair"), (HANG_CAUSE,))


def lost_host_share(job: PlannedJob) -> float:
    """Return the share of the job's failures that silence a host. Of a log, each reboot or repair counts."""
    return _share(job, ("reboot", "repair"), HOST_CAUSES)


def _share(job: PlannedJob, effects: tuple[str, ...], causes: tuple[str, ...]) -> float:
    """Return the share of the log's failures with ``effects``, or without a log that of ``causes``."""
    if job.recorded:
        logged = [event.effect for event in job.recorded if event.effect != "flap"]
        return sum(effect in effects for effect in logged) / max(1, len(logged))
    return sum(c.percent for c in CAUSES if c.name in causes) / sum(c.percent for c in CAUSES)


def silent_host_seconds(job: PlannedJob) -> float:
    """Return after how long the launcher gives up a dead host, and so tells the other replicas of it."""
    if job.layout.replicas > 1:
        return max(SILENT_NODE_S, 2 * job.model.step_seconds)
    return LOST_HOST_S


def _silent_first(interruptions: Iterator[Interruption], silent_s: float) -> Iterator[Interruption]:
    """Pause each crashed host for ``silent_s`` first, because a real dead host closes no connections."""
    delayed: deque[Interruption] = deque()
    for faults in interruptions:
        at = faults[0].at or 0.0
        while delayed and (delayed[0][0].at or 0.0) <= at:
            yield delayed.popleft()
        last = faults[-1]
        if isinstance(last, Crash) and last.host is not None:
            yield (Pause(host=last.host, duration=silent_s + 1, at=at),)
            delayed.append(tuple(replace(fault, at=round(at + silent_s, 3)) for fault in faults))
        else:
            yield faults
    yield from delayed


def faults_with_repairs(job: PlannedJob, seed: int) -> Iterator[Interruption]:
    """Yield the job's failures as if the job had already been running for a long time.

    GPUs that would still be in repair from earlier failures break at time 0. Without them, an emulation of a
    few hours would never run out of spares.
    """
    usual_s = 3600 * job.failures.repair_hours
    before_s = max((event.out_seconds(usual_s) for event in job.recorded), default=usual_s)
    begin_s = _begin_seconds(job, seed) - before_s if job.recorded or job.burst_at is not None else 0.0
    for faults in _interruptions(job, seed, begin_s, usual_s):
        at = faults[0].at or 0.0
        named = [replace(f, gpus=_broken_gpus(job, f)) if isinstance(f, GpuBroken) else f for f in faults]
        if at > before_s:
            yield tuple(replace(f, at=round((f.at or at) - before_s, 3)) for f in named)
            continue
        for fault in named:
            if isinstance(fault, GpuBroken) and (left_s := at + (fault.duration - before_s)) > 0:
                yield (replace(fault, at=0.0, duration=left_s, cause=""),)


def _broken_gpus(job: PlannedJob, fault: GpuBroken) -> tuple[int, ...]:
    """Return the GPUs that ``fault`` breaks. Random host faults assume 8 GPUs per host, so they are mapped to
    a host of the job's actual size."""
    gpus = broken_gpus(fault, job.shape)[1]
    if fault.host is None:
        return gpus
    size = job.cluster.gpus_per_host
    first = gpus[0] // size * size
    return tuple(range(job.ranks_per_replica)[first : first + size])


def _interruptions(
    job: PlannedJob, seed: int, begin_s: float, repair_s: float | None
) -> Iterator[Interruption]:
    """Return the job's failures from second ``begin_s`` on, each as a tuple of faults. Given the repair time
    ``repair_s``, broken GPUs stay broken until they are repaired."""
    if job.recorded:
        return replayed(
            job.recorded,
            job.shape,
            seed=seed,
            begin=begin_s,
            scale=scale_of(job),
            gpus_per_host=job.cluster.gpus_per_host,
            repair_seconds=repair_s,
        )
    drawn = drawn_faults(job, seed)
    if begin_s:
        later = (faults for faults in drawn if (faults[0].at or 0.0) >= begin_s)
        drawn = (tuple(replace(f, at=round((f.at or 0.0) - begin_s, 3)) for f in faults) for faults in later)
    return drawn if repair_s is None else with_repairs(drawn, repair_s)


def _begin_seconds(job: PlannedJob, seed: int) -> float:
    """Return the time in the job's failure log at which a run begins. Each seed picks a logged failure, and
    begins shortly before it."""
    if job.burst_at is not None:
        return job.burst_at
    if not job.recorded:
        return 0.0
    strikes = strike_seconds(job.recorded, scale_of(job))
    return strikes[int(seed * GOLDEN_RATIO % 1 * len(strikes))] - LEAD_STEPS * job.model.step_seconds


def drawn_faults(job: PlannedJob, seed: int) -> Iterator[Interruption]:
    patterns = job.failures.patterns
    return faultinject.interruptions(job.shape, seed=seed, mtbf_seconds=mtbf_seconds(job), patterns=patterns)


def moved(fault: AnyFault) -> AnyFault:
    """Retarget ``fault`` at one of the two emulated ranks. Only faults that hit a leader go to rank 0."""
    rank = getattr(fault, "rank", None)
    if rank is not None:
        return replace(fault, rank=(rank[0], min(rank[1], 1)))
    for name in ("host", "rack"):
        place = getattr(fault, name, None)
        if place is not None and place[1]:
            # The first host or rack has the leader and all that are run; any other has ranks that are not.
            return replace(fault, **{name: None, "rank": (place[0], 1)})
    return fault
