"""Scales a failure trace to the job's size, and summarises what was read."""

from __future__ import annotations

import faultinject
from faultinject.recorded import gap_seconds

from .job import Job

# A trace with this many times fewer failures than published for the job's size is from a smaller cluster.
TOO_QUIET = 10.0


def scale_of(job: Job) -> float:
    """The ratio of the job's size to that of the traced cluster.

    Without ``failures.trace_gpus`` it is 1, unless the trace has far too few failures for that. The trace is
    then scaled to the published rate.
    """
    used = job.layout.replicas * job.ranks_per_replica
    if job.failures.trace_gpus is not None:
        return used / job.failures.trace_gpus
    quiet = gap_seconds(job.recorded) / faultinject.default_mtbf(job.shape)
    return quiet if quiet > TOO_QUIET else 1.0


def reading(job: Job) -> list[str]:
    """A readable summary of the trace; empty if there is none."""
    found = job.read
    if found is None:
        return []
    scale, failures = scale_of(job), job.failures
    a_day = 86_400 / gap_seconds(job.recorded)
    left_out = [
        f"{count:,} {what}"
        for count, what in (
            (found.others, "are no failures"),
            (found.undated, "have no time"),
            (found.repeated, "repeat a failure of the same host"),
        )
        if count
    ]
    since = f" from {found.first}" if found.first else ""
    lines = [
        f"read {failures.trace} ({found.kind}): {found.rows:,} rows"
        + (f", of which {', '.join(left_out)}" if left_out else ""),
        f"  {found.failures:,} failures of {found.hosts:,} hosts in {_days(found.days)}{since}: "
        f"{rate_text(a_day)} a day",
    ]
    if found.hostless:
        lines.append(f"  {found.hostless:,} name no single host: each strikes one at random")
    if found.unknown:
        count = sum(found.unknown.values())
        names = ", ".join(f"{name} ({times:,})" for name, times in list(found.unknown.items())[:5])
        lines.append(f"  {count:,} of unknown cause, each taken to end its host's processes: {names}")
    return [*lines, f"  {_scaled(job, scale, a_day)}"]


def rate_text(failures: float) -> str:
    """Three significant digits, and no exponent for large numbers."""
    return f"{failures:,.0f}" if failures >= 100 else f"{failures:.3g}"


def _days(days: float) -> str:
    return f"{days:,.0f} days" if days >= 3 else f"{24 * days:,.3g} hours"


def _scaled(job: Job, scale: float, a_day: float) -> str:
    recorded, gpus = job.failures.trace_gpus, job.cluster.gpus
    spread = "spread over the job's hosts"
    scaled = rate_text(scale * a_day)
    if recorded is not None:
        return f"scaled from {recorded:,} to {gpus:,} GPUs: {scaled} failures a day, {spread}"
    if scale == 1.0:
        return f"taken to be of {gpus:,} GPUs, as the job has, and {spread}; if not, set failures.trace_gpus"
    return (
        f"too few for {gpus:,} GPUs: taken to be of about {gpus / scale:,.0f}, and scaled to the "
        f"published rate, {scaled} a day, {spread}; set failures.trace_gpus to its size"
    )
