"""Scales a failure log to the job's size, and summarises how it was read."""

from collections.abc import Iterable, Iterator

import faultinject
from emulator.forecast.cause_names import EFFECTS
from emulator.forecast.recorded import gap_seconds, hot_spot
from emulator.forecast.records.read import Event, Found
from emulator.forecast.records.rows import printable

from .job import PlannedJob, Source

# A log with this many times fewer failures than published for the job's size is from a smaller cluster.
TOO_QUIET = 10.0
SHOWN_CAUSES = 5  # for each effect; the report and summary.json list more


def scale_of(job: PlannedJob) -> float:
    """Return the ratio of the job's size to that of the logged cluster.

    ``failures.trace_gpus`` gives the cluster's size. Without it, the cluster is assumed to be as large as the
    job, unless the log has far too few failures for that size. In that case the ratio is chosen so that the
    job fails at the published rate.
    """
    used = job.layout.replicas * job.ranks_per_replica
    if job.failures.trace_gpus is not None:
        return used / job.failures.trace_gpus
    quiet = gap_seconds(job.recorded) / faultinject.default_mtbf(job.shape)
    return quiet if quiet > TOO_QUIET else 1.0


def failure_share(job: PlannedJob) -> float:
    """Return the ratio of the job's failure rate to that of the log.

    A job that is smaller than the logged cluster uses only some of its hosts. If part of the cluster fails
    more often than the rest, the job is assumed to run on that part.
    """
    scale = scale_of(job)
    if scale < 1 and (hot := hot_spot(job.recorded, scale)):
        return hot.failures / len(job.recorded)
    return scale


def repair_times(events: Iterable[Event]) -> list[float]:
    """Return the duration in seconds of each repair for which the log gives one."""
    return [event.repair_seconds for event in events if event.repair_seconds]


def log_sources(job: PlannedJob) -> dict[str, Source]:
    """Return, by job-file key, where the failure rate and the repair time of a job with a log come from."""
    name = printable(job.failures.trace)
    if scale_of(job) == 1.0:
        guess = "" if job.failures.trace_gpus else ", taken to be of a cluster of the job's size"
        rate = Source("measured", name + guess)
    elif job.failures.trace_gpus:
        rate = Source("predicted", f"{name}, scaled from {job.failures.trace_gpus:,} GPUs")
    else:
        rate = Source("default", f"the published rate, because {name} has too few failures")
    timed = len(repair_times(job.recorded))
    repair = Source("measured", f"{name}, for {timed:,} of {len(job.recorded):,} failures")
    return {"failures.mtbf_minutes": rate} | ({"failures.repair_hours": repair} if timed else {})


def reading(job: PlannedJob) -> list[str]:
    """Return report lines that summarise the job's failure log, or none if it has no log."""
    found = job.read
    if found is None:
        return []
    a_day = 86_400 / gap_seconds(job.recorded)
    since = f" from {found.first}" if found.first else ""
    lines = [f"read {printable(job.failures.trace)} ({found.kind}): {_rows_text(found)}"]
    if found.columns:
        used = (f"{role} = {' + '.join(names)}" for role, names in found.columns.items())
        lines.append(f"  columns: {'; '.join(used)}")
    period = duration_text(86_400 * found.days)
    lines.append(
        f"  {found.failures:,} failures of {found.hosts:,} hosts in {period}{since}: {rate_text(a_day)} a day"
    )
    if found.listed:
        lines.append(
            f"  rows that list several hosts add {found.listed:,}; if only one of them failed, set "
            "failures.trace_columns: {host: []}"
        )
    if found.pauses:
        pauses = ", ".join(map(duration_text, found.pauses[-SHOWN_CAUSES:]))
        lines.append(f"  pauses that outlast the rest of the log were cut out ({pauses}); check its dates")
    if found.hostless:
        lines.append(f"  {found.hostless:,} name no single host: each strikes one at random")
    return [*lines, *(f"  {line}" for line in (*_causes(found), _repairs(job), _scaled(job, a_day)))]


def _rows_text(found: Found) -> str:
    counts = (
        (found.ends, "end a failure"),
        (found.others, "are no failures"),
        (found.undated, "have no time"),
        (found.repeated, "repeat a failure of the same host"),
    )
    left_out = ", ".join(f"{count:,} {what}" for count, what in counts if count)
    passed = f", {found.rows - found.filtered:,} after the filter" if found.filtered else ""
    return f"{found.rows:,} rows{passed}" + (f", of which {left_out}" if left_out else "")


def _causes(found: Found) -> Iterator[str]:
    for effect, meaning in reversed(EFFECTS.items()):
        causes = [each for each in found.causes if each.effect == effect]
        named = [f'"{each.cause}" ({each.rows:,}, {each.basis})' for each in causes[:SHOWN_CAUSES]]
        more = f", and {len(causes) - SHOWN_CAUSES} more causes" if len(causes) > SHOWN_CAUSES else ""
        if causes:
            yield f"{meaning}: {', '.join(named)}{more}"


def _repairs(job: PlannedJob) -> str:
    times = repair_times(job.recorded)
    usual = f"{job.failures.repair_hours:.4g} h (failures.repair_hours)"
    if not times:
        return f"the log does not say how long repairs take: each is taken to last {usual}"
    others = f"; other repairs are taken to last {usual}" if len(times) < len(job.recorded) else ""
    mean = duration_text(sum(times) / len(times))
    return f"{len(times):,} failures have a repair time, {mean} on average{others}"


def rate_text(failures: float) -> str:
    """Format a rate with three significant digits, and without an exponent if it is large."""
    return f"{failures:,.0f}" if failures >= 100 else f"{failures:#.3g}"


def days_text(days: float) -> str:
    """Format a job's length, with enough digits to compare short jobs."""
    return f"{days:,.1f} days" if days >= 3 else f"{days:.3g} days"


def duration_text(seconds: float) -> str:
    """Format a duration in the unit that suits it."""
    for unit, size in (("days", 86_400), ("h", 3600), ("min", 60)):
        if (count := seconds / size) >= 3:
            return f"{count:,.0f} {unit}" if count >= 100 else f"{count:.3g} {unit}"
    return f"{seconds:.3g} s"


def _scaled(job: PlannedJob, a_day: float) -> str:
    recorded = job.failures.trace_gpus
    gpus = job.layout.replicas * job.ranks_per_replica
    scale = scale_of(job)
    spread = "spread over the job's hosts"
    scaled = rate_text(scale * a_day)
    if recorded is not None and scale < 1:
        text = f"the job gets {gpus:,} of its {recorded:,} GPUs, each part in turn: {scaled} failures a day"
        if failure_share(job) > scale:
            text += (
                f" on average; the worst part has {rate_text(failure_share(job) * a_day)} and is judged, "
                "unless you give the log of the job's own hosts"
            )
        return text
    if recorded is not None:
        return f"scaled from {recorded:,} to {gpus:,} GPUs: {scaled} failures a day, {spread}"
    if scale == 1.0:
        return f"taken to be of {gpus:,} GPUs, as the job has, and {spread}; if not, set failures.trace_gpus"
    return (
        f"too few for {gpus:,} GPUs: taken to be of about {gpus / scale:,.0f}, and scaled to the "
        f"published rate, {scaled} a day, {spread}; set failures.trace_gpus to its size"
    )
