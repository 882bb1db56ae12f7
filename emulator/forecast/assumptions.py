"""Lists the inputs of a forecast, each marked as measured, predicted, typed by the user or default."""

import msgspec

from ._commit import commit_share
from .availability import spares_held
from .emulated import away_seconds, mtbf_seconds
from .job import PlannedJob, Source
from .record import duration_text
from .sizes import state_bytes_per_parameter, write_gbytes


class Assumption(msgspec.Struct, frozen=True):
    """Holds an input of the forecast: its name, its value, its job-file ``key`` if any, and its source."""

    name: str
    value: str
    key: str
    source: Source


def assumptions(job: PlannedJob) -> list[Assumption]:
    """Return the inputs on which the job's forecast rests, the most influential first."""
    cluster = job.cluster
    model = job.model
    every = job.runtime.checkpoint_every
    pause = f"{duration_text(job.evaluation.duration_seconds)} every {job.evaluation.every_steps:,} steps"
    figures = (
        ("time between failures", duration_text(mtbf_seconds(job)), "failures.mtbf_minutes"),
        ("restart time", duration_text(away_seconds(job)), "failures.restart_seconds"),
        ("step time", duration_text(model.step_seconds), "model.step_seconds"),
        ("commit of a step", duration_text(commit_share(job) * model.step_seconds), ""),
        ("seek past a step", duration_text(job.data.seek_seconds), "data.seek_seconds"),
        ("evaluation", pause if job.evaluation.duration_seconds else "none", "evaluation.duration_seconds"),
        ("repair time", duration_text(_repair_seconds(job)), "failures.repair_hours"),
        ("spare hosts", f"{spares_held(job):,}", "layout.spare_hosts"),
        ("maintenance", f"{job.plan.maintenance_hours:g} h a month", "plan.maintenance_hours"),
        ("checkpoints", f"every {every:,} steps" if every else "none", "runtime.checkpoint_every"),
        ("activations", f"{model.activations_gib:,.1f} GiB", "model.activations_gib"),
        ("training needed", f"{job.plan.days:g} days", "plan.days"),
        ("GPUs", f"{cluster.gpus:,}", "cluster.gpus"),
        ("replicas", f"{job.layout.replicas}", "layout.replicas"),
        ("min_replicas", f"{job.min_replicas}", "layout.min_replicas"),
        ("parameters", f"{model.parameters:,.0f}", "model.parameters"),
        ("weights and optimizer", f"{state_bytes_per_parameter(job):.3g} bytes each", "model.state_bytes"),
        ("gradient buckets", f"{model.buckets}", "model.buckets"),
        ("microbatches", f"{job.runtime.microbatches}", "runtime.microbatches"),
        ("GPU memory", f"{cluster.hbm_gib:.4g} GiB", "cluster.hbm_gib"),
        ("GPUs of a host", f"{cluster.gpus_per_host}", "cluster.gpus_per_host"),
        ("buildings", f"{min(job.buildings, job.layout.replicas)}", "cluster.buildings"),
        ("network of a GPU", f"{cluster.nic_gbps:g} Gbit/s", "cluster.nic_gbps"),
        ("storage", f"{round(write_gbytes(job), 2):,g} GB/s", "checkpoints.storage_gbytes"),
    )
    commit = Source("predicted", "for a 2 GHz host with the store beside it")
    return [
        Assumption(name, value, key, job.source_of(key) if key else commit)
        for name, value, key in (*figures, *_padding(job))
    ]


def _padding(job: PlannedJob) -> list[tuple[str, str, str]]:
    shrink = job.shrink
    if not job.shrinks or shrink.by != "gpu":
        return []
    found = [
        ("attention, which padding doubles", f"{shrink.attention_share:.0%}", "shrink.attention_share"),
        ("extra power in a padded domain", f"{shrink.extra_power:.0%}", "shrink.extra_power"),
    ]
    if shrink.domain_gpus < job.ranks_per_replica:
        found.append(("padding one of several domains", "not in fthsdp", "shrink.by"))
    return found


def _repair_seconds(job: PlannedJob) -> float:
    """Return the mean time for which a host that needs a spare is out."""
    usual = 3600 * job.failures.repair_hours
    times = [seconds for event in job.recorded if (seconds := event.out_seconds(usual))]
    return sum(times) / len(times) if times else usual
