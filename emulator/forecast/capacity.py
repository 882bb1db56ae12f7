"""Whether a job fits its machines: memory, network, catch-up, the store, storage, time-outs, spare hosts.

Each check is arithmetic on the job file. A failed check searches for the nearest setting that passes, and
suggests it. Candidate settings are checked with ``suggest`` off, so that the search does not recurse.
"""

import math
from bisect import bisect_left
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from ftruntime.health.limits import NOTICE_S
from ftruntime.protocol.config import ORDER, Timeouts
from ftruntime.protocol.errors import ConfigError

from .availability import spares_needed
from .emulated import away_seconds, mtbf_seconds, settings_of
from .job import GIB, PlannedJob, changed
from .labels import label
from .sizes import (
    BACKWARD,
    checkpoint_bytes,
    exposed_seconds,
    fetch_seconds,
    ftar_seconds,
    gpu_bytes,
    held_steps,
    host_bytes,
    most_held_steps,
    sizes,
    storage_seconds,
    tap_seconds,
    usual_host_bytes,
    with_best_storage,
)
from .survey import survey

BUSY = 0.5  # usable share of the store's write rate; the rest is for bursts after a failure
RENEWALS = 3  # per lease period
LONGEST_WINDOW = 1024
MOST_GBPS = 10**9  # beyond any building's link
ABOUT_TIME = ("timeouts.", "step_seconds")  # prefixes of error messages about timeouts
HOPELESS = 0.5  # of the accepted training time; with a quorum for less, no error of the arithmetic matters
SPARE = 1.25  # margin of a suggested timeout over its minimum


class Check(msgspec.Struct, frozen=True):
    """Holds one check: the job uses ``used`` of ``limit``. ``mend`` names the nearest setting that passes.
    A check that is ``ok`` and has a ``mend`` is a warning: it fails only by a default."""

    name: str
    ok: bool
    used: float
    limit: float
    unit: str
    why: str
    mend: str = ""

    @property
    def verdict(self) -> str:
        return ("warning" if self.mend else "ok") if self.ok else "NO"


def at_most(
    name: str, used: float, limit: float, unit: str, why: str, mend: str = "", warning: str = ""
) -> Check:
    """Check that ``used`` is within ``limit``. If so, the check has the ``warning``, and else ``mend``."""
    ok = used <= limit
    return Check(name=name, ok=ok, used=used, limit=limit, unit=unit, why=why, mend=warning if ok else mend)


def capacity(job: PlannedJob) -> list[Check]:
    """Return the checks of whether the job fits its machines, in the order of the report."""
    checks = (gpu_memory, host_memory, network, catch_up, store, storage, notice, timeouts)
    found = [each(job) for each in checks]
    found += [each for each in (tap(job), quorum(job)) if not each.ok]
    return found if job.layout.spare_hosts is None else [*found, spare_hosts(job)]


def gpu_memory(job: PlannedJob, suggest: bool = True) -> Check:
    """Check the peak memory of a GPU."""
    there, is_measured = job.cluster.hbm_gib, job.seen.gpu_bytes is not None
    used, limit = gpu_bytes(job) / GIB, _usable_share(job, is_measured) * there
    source = label(job.source_of("model.activations_gib").kind)
    activations = f"activations ({job.model.activations_gib:,.1f} GiB, {source})"
    parts = (
        f"state, gradients, {activations} and CUDA" if is_measured else f"shards, gradients and {activations}"
    )
    why = f"{parts} take {used:,.1f} GiB of {there:g} GiB"
    if used <= limit < (full := used + job.seen.growth_bytes * job.planned_steps / GIB):
        step = (limit - used) * GIB / job.seen.growth_bytes
        why += f", but a leak fills it in step {step:,.0f} of {job.planned_steps:,.0f}"
        mend = "keep no tensor from step to step, and repeat the dry run"
        return Check(name="GPU memory", ok=False, used=full, limit=limit, unit="GiB", why=why, mend=mend)
    mend = ""
    if used > limit and suggest:
        larger = f"use more GPUs, or such with {used / limit * there:,.0f} GiB"
        mend = _larger_replicas(job, gpu_memory) or f"{larger}: fewer replicas do not help"
    return at_most("GPU memory", used, limit, "GiB", why, mend)


def _usable_share(job: PlannedJob, is_measured: bool) -> float:
    """Return the share of a memory that the job may use. The default leaves room for what the arithmetic
    lacks, which a dry run has counted."""
    return 1.0 if is_measured and "accept.memory_share" not in job.sources else job.accept.memory_share


def host_memory(job: PlannedJob, suggest: bool = True) -> Check:
    """Check that a host has the memory for the states and gradients that saves and recoveries keep."""
    there, is_measured = job.cluster.host_memory_gib, job.seen.host_bytes is not None
    used, limit = host_bytes(job) / GIB, _usable_share(job, is_measured) * there
    why = f"copies for saves and recoveries take up to {used:,.0f} GiB of a host's {there:,.0f} GiB"
    if is_measured:
        usual = usual_host_bytes(job) / GIB
        most = f"up to {used:,.0f} GiB if saves queue up or a recovery is long"
        why = f"a host needs {usual:,.0f} GiB of {there:,.0f} GiB, and {most}"
        used = usual if used <= limit else used
    larger = _larger_replicas(job, host_memory) if used > limit and suggest else ""
    return at_most("host memory", used, limit, "GiB", why, larger or "use hosts with more memory")


def network(job: PlannedJob, suggest: bool = True) -> Check:
    """Check that the exchange between replicas ends within the backward pass."""
    rings = 2 if job.shrinks else 1  # of a GPU that owns two positions
    used, limit = rings * ftar_seconds(job), BACKWARD * job.model.step_seconds
    why = f"the all-reduce between replicas takes {used:,.2f} s, the backward pass {limit:,.1f} s"
    if used:
        why += f"; {1 - exposed_seconds(job) / ftar_seconds(job):.0%} of it is hidden"
    mend = "" if used <= limit or not suggest else _network_remedy(job)
    return at_most("network", used, limit, "s", why, mend)


def _network_remedy(job: PlannedJob) -> str:
    """Suggest a setting with which the all-reduce fits. No faster link helps where latency limits it."""
    if job.cluster.uplink_gbps and (gbps := _least_gbps(job, "cluster.uplink_gbps")):
        return f"set cluster.uplink_gbps to {gbps}: a faster link between the buildings"
    if larger := _larger_replicas(job, network):
        return larger
    if gbps := _least_gbps(job, "cluster.nic_gbps"):
        return f"set cluster.nic_gbps to {gbps}: a faster network"
    if network(changed(changed(job, "cluster.nic_gbps", MOST_GBPS), "cluster.uplink_gbps", None), False).ok:
        return "raise both cluster.nic_gbps and cluster.uplink_gbps: a faster network"
    return "lower model.buckets or lengthen the step: no faster network helps against each bucket's latency"


def _least_gbps(job: PlannedJob, path: str) -> int | None:
    """Return the lowest rate of the setting ``path`` with which the network check passes, if there is one."""
    rates = range(1, MOST_GBPS)
    first = bisect_left(rates, True, key=lambda gbps: network(changed(job, path, gbps), False).ok)
    return rates[first] if first < len(rates) else None


def catch_up(job: PlannedJob, suggest: bool = True) -> Check:
    """Check that a returning replica fetches the state within the steps whose gradient sums it may hold. A
    slower fetch begins again, and the other replicas must then wait for it."""
    used, limit = held_steps(job), most_held_steps(job)
    transfer = f"a recovering replica's state transfer takes {fetch_seconds(job):,.1f} s"
    why = f"{transfer}; it buffers the gradients of {used} steps, limit {limit}"
    if limit < job.runtime.window:
        why += " within catch_up.held_bytes"
    mend = "" if used <= limit or not suggest else _catch_up_remedy(job)
    return at_most("catch-up", used, limit, "steps", why, mend)


def tap(job: PlannedJob) -> Check:
    """Check that a step's gradient sums reach a returning replica within a step, or else all must wait."""
    used, limit = tap_seconds(job), job.model.step_seconds
    why = f"the gradients of a step of {limit:g} s need {used:,.1f} s to reach a recovering replica's host"
    return at_most("tap", used, limit, "s", why, "set runtime.catch_up to zeros")


def quorum(job: PlannedJob) -> Check:
    """Check that enough replicas are up to train at all. Otherwise the emulation would hardly end."""
    used = 100 * sum(_down_shares(job)[job.layout.replicas - job.min_replicas + 1 :])
    limit = 100 * (1 - HOPELESS * job.accept.effective_training_time)
    why = (
        f"with a failure every {mtbf_seconds(job):,.0f} s and restarts of {away_seconds(job):,.0f} s, fewer "
        f"than {job.min_replicas} of {job.layout.replicas} replicas are up for {used:.0f}% of the time"
    )
    mend = "lower failures.restart_seconds or layout.min_replicas, or fail less often"
    return replace(at_most("quorum", used, limit, "%", why, mend), ok=round(used, 6) <= limit)


def _down_shares(job: PlannedJob) -> list[float]:
    """Return the share of the time in which 0, 1, 2 and more replicas are down."""
    if (found := survey(job)).seconds:
        return list(found.down_shares)
    own_s = job.layout.replicas * mtbf_seconds(job)  # Replicas fail independently.
    up = own_s / (own_s + away_seconds(job)) * math.exp(-job.model.step_seconds / own_s)  # for a whole step
    shares = [1.0]
    for _ in range(job.layout.replicas):
        shares = [
            up * same + (1 - up) * fewer for same, fewer in zip([*shares, 0], [0, *shares], strict=True)
        ]
    return shares


def _catch_up_remedy(job: PlannedJob) -> str:
    used = held_steps(job)
    wider = changed(job, "runtime.window", max(used, job.runtime.window))
    changes = [f"runtime.window to {used}"] if used > job.runtime.window else []
    if most_held_steps(wider) < used:
        held_gib = math.ceil((used + 1) * sizes(job).gradients / GIB)
        wider = changed(wider, "runtime.held_gib", held_gib)
        changes.append(f"runtime.held_gib to {held_gib} (catch_up.held_bytes in the script)")
    if used <= LONGEST_WINDOW and host_memory(wider, suggest=False).ok:
        return f"set {' and '.join(changes)}"
    fits = (most_held_steps(job) - 1) * job.model.step_seconds
    if larger := _larger_replicas(job, catch_up):
        return larger
    if fits <= 0:
        return "use hosts with more memory, and let a replica hold more steps"
    faster = math.ceil(job.cluster.host_gbps * fetch_seconds(job) / fits)
    return f"set cluster.host_gbps to {faster}: a faster network of the hosts"


def store(job: PlannedJob, suggest: bool = True) -> Check:
    """Check that the consensus store can take each leader's commits and renewals of its lease."""
    lease = job.runtime.timeouts.get("lease", Timeouts().lease)
    used = job.layout.replicas * (1 / job.model.step_seconds + RENEWALS / lease)
    limit = BUSY * job.cluster.store_writes_per_second
    why = f"{used:,.2f} writes/s, limit {limit:,.0f}"
    larger = _larger_replicas(job, store) if used > limit and suggest else ""
    return at_most("consensus store", used, limit, "/s", why, larger or "use a faster consensus store")


def storage(job: PlannedJob) -> Check:
    """Check that the storage has written a checkpoint before the next is due."""
    every = job.runtime.checkpoint_every
    if not every:
        return at_most("checkpoint storage", 0.0, 0.0, "s", "no checkpoints are saved")
    used, limit = storage_seconds(job), every * job.model.step_seconds
    size_gb, steps = checkpoint_bytes(job) / 1e9, math.ceil(used / job.model.step_seconds)
    why = f"{size_gb:,.0f} GB take {used:,.1f} s to write, and are due every {limit:,.0f} s"
    mend = f"set runtime.checkpoint_every to {steps} (or use faster storage)"
    check = at_most("checkpoint storage", used, limit, "s", why, mend)
    return replace(check, ok=check.ok or storage_seconds(with_best_storage(job)) <= limit)


def notice(job: PlannedJob) -> Check:
    """Check that a checkpoint is written in the time that SIGTERM leaves."""
    given = job.checkpoints.notice_seconds
    used, limit = storage_seconds(job), given or NOTICE_S
    mend = (
        f"raise the scheduler's grace period and checkpoints.notice_seconds to {math.ceil(SPARE * used)}, "
        "or a preemption loses the steps since the last checkpoint"
    )
    why = f"a save takes {used:,.1f} s, and the grace period is {limit:g} s"
    check = at_most("save at SIGTERM", used, limit, "s", why, mend)
    return replace(check, ok=check.ok or given is None or storage_seconds(with_best_storage(job)) <= limit)


def spare_hosts(job: PlannedJob) -> Check:
    """Check that the spare hosts cover the hosts that are in repair at once. This is calculated, because
    emulated runs that start with no broken host are too short to show a shortage."""
    assert job.layout.spare_hosts is not None, "without a number there is always one"
    used, limit = spares_needed(job), job.layout.spare_hosts
    why = f"up to {used:,} hosts are in repair at a time, and there are {limit:,} spares"
    absorbed = _absorbed_hosts(job)
    if absorbed:
        limit, why = limit + absorbed, f"{why}; shrinking makes up for {absorbed:,} more"
    return at_most("spare hosts", used, limit, "hosts", why, f"set layout.spare_hosts to {used - absorbed}")


def _absorbed_hosts(job: PlannedJob) -> int:
    """Return how many broken hosts the job can bear by shrinking replicas instead of using spares.

    A replica can shrink to half of its GPUs. But failures hit some replicas more than others, so the estimate
    lets the job lose only a quarter of its GPUs.
    """
    each = max(job.cluster.gpus_per_host, job.shrink.domain_gpus)
    return job.layout.replicas * job.ranks_per_replica // (4 * each) if job.shrinks else 0


def _larger_replicas(job: PlannedJob, check: Callable[[PlannedJob, bool], Check]) -> str:
    """Suggest the smallest reduction of the number of replicas with which ``check`` passes, or return "".

    With the same number of GPUs, fewer replicas are larger, so each GPU holds a smaller shard. A single
    replica is left out, since it cannot train through a failure.
    """
    for replicas in range(job.layout.replicas - 1, 1, -1):
        other = changed(job, "layout.replicas", replicas)
        if job.cluster.gpus % replicas == 0 and check(other, False).ok:
            return f"set layout.replicas to {replicas} ({other.ranks_per_replica:,} GPUs each)"
    return ""


# -- time-outs --------------------------------------------------------------------------------------


def timeouts(job: PlannedJob) -> Check:
    """Check that each timeout outlasts what it waits for, and that a step fits into a round."""
    step_s, round_s = job.model.step_seconds, job.runtime.timeouts.get("round", Timeouts().round)
    try:
        settings_of(job, 0)
    except ConfigError as error:
        if not str(error).startswith(ABOUT_TIME):
            raise
        why, mend = str(error).partition(": ")[0], _nearest_timeouts(job)
        return Check(name="time-outs", ok=False, used=step_s, limit=round_s, unit="s", why=why, mend=mend)
    why = f"a step of {step_s:g} s fits into its timeout of {round_s:g} s"
    return at_most("time-outs", step_s, round_s, "s", why)


def _nearest_timeouts(job: PlannedJob) -> str:
    """Suggest the fewest timeout increases with which the job can run."""
    values = {**msgspec.to_builtins(Timeouts()), **job.runtime.timeouts}
    before = dict(values)
    if values["round"] <= job.model.step_seconds:
        values["round"] = math.ceil(SPARE * job.model.step_seconds)
    while too_short := [(longer, factor * values[shorter]) for shorter, factor, longer, _ in ORDER
                        if factor * values[shorter] >= values[longer]]:  # fmt: skip
        name, least = too_short[0]
        values[name] = math.ceil(SPARE * least)
    changes = [f"{name}: {value:g}" for name, value in values.items() if value != before[name]]
    return f"set runtime.timeouts to {', '.join(changes)}"
