"""Gathers what the ranks have reported into the file from which ``fthsdp validate`` takes the job."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from faultinject.checker.guarantees import NOT_EXERCISED

from ..gpu.models import parse_gpus
from ..gpu.timing.prediction import Prediction
from .memory_fit import Fit, needed_bytes, usages_in
from .planning import FILE, Caveat, Pause, Planning
from .report import Job, Report, Seen, Sizes
from .settings import DryRunSettings
from .step_time import headline
from .summary import shards_alike

NEARLY_FULL: Final = 0.5  # of a host's usual memory; a cloud's host may have no more than that


def write_planning(
    dry_run: DryRunSettings,
    reports: Sequence[Report],
    fit: Fit,
    step: Prediction | None,
    check: Mapping[str, Any] | None,
) -> None:
    """Write ``planning.json``. ``check`` is the result of a run that has passed. The file is written even
    after a failure, because it also marks the folder as that of a run on mock GPUs."""
    model, gpus_per_host = parse_gpus(dry_run.gpus)
    sizes = [report for report in reports if isinstance(report, Sizes)]
    seen = [report for report in reports if isinstance(report, Seen)]
    job = next((report for report in reports if isinstance(report, Job)), None)
    usages, host = usages_in(reports), fit.host
    streams = (each.stream for each in seen if each.stream)
    planning = Planning(
        problem="" if check is not None and sizes and usages else "did not pass",
        gpus_per_host=gpus_per_host,
        memory_bytes=dry_run.memory_bytes or model.memory_bytes,
        peak_bytes=max((usage.peak_bytes for usage in usages), default=0),
        state_bytes=max((each.state_bytes for each in sizes), default=0),
        gradient_bytes=max((each.gradient_bytes for each in sizes), default=1),
        timeout_factor=dry_run.timeout_factor,
        step_seconds=step.seconds if step else None,
        step_low_seconds=step.low_seconds if step else None,
        step_high_seconds=step.high_seconds if step else None,
        needed_bytes=max((needed_bytes(dry_run, usage) for usage in usages), default=None),
        growth_bytes=max((usage.growth_bytes for usage in usages), default=0),
        host_needed_bytes=host.needed_bytes if host else None,
        host_memory_bytes=host.capacity_bytes if host else None,
        host_memory_is_given=bool(dry_run.host_bytes),
        stream=min(streams, key=lambda stream: stream.seconds_per_step, default=None),  # the least disturbed
        sharded_data=any(each.sharded_data for each in seen),
        pauses=_longest_pauses(seen),
        warnings=[*dict.fromkeys(_warnings(reports, seen, fit, step, check or {}))],
        **(msgspec.structs.asdict(job) if job else {}),
    )
    (dry_run.folder / FILE).write_bytes(msgspec.json.format(msgspec.json.encode(planning)) + b"\n")


def _longest_pauses(seen: Sequence[Seen]) -> list[Pause]:
    """Return the longest pause of each period. Without ``step.due``, only a second pause shows its period."""
    pauses = sorted((each.pause for each in seen if each.pause), key=lambda pause: pause.seconds)
    longest = {pause.every_steps: pause for pause in pauses}
    due = {each.due_every for each in seen}
    if measured := [every for every in longest if every and every not in due]:
        for every in {None, *measured} - {min(measured)}:  # others are multiples, since replicas take turns
            longest.pop(every, None)
    return list(longest.values())


def _warnings(
    reports: Sequence[Report],
    seen: Sequence[Seen],
    fit: Fit,
    step: Prediction | None,
    check: Mapping[str, Any],
) -> Iterator[Caveat]:
    yield from (warning for warning in fit.warnings if warning.text in fit.doubts)
    if (host := fit.host) and not host.is_given and host.needed_bytes > NEARLY_FULL * host.capacity_bytes:
        yield Caveat("host_memory", host.need)
    if step is None or step.mostly_guessed:
        yield Caveat("guessed_step" if step else "no_step_time", headline(step))
    for every in sorted({each.asked_every for each in seen} - {0, *(each.due_every for each in seen)}):
        yield Caveat("coverage", f"what the script does at step.due(every={every}) has not run")
    if any(each.stream for each in seen):
        yield Caveat("no_seek", "the stream has no state, so a restart reads its epoch so far again")
    if alike := shards_alike(reports):
        yield Caveat("data", alike)
    for name, guarantee in check.get("guarantees", {}).items():
        if guarantee["verdict"] == NOT_EXERCISED:
            yield Caveat("not_exercised", f"{name} was not tested: {guarantee['checked_on']}")
    yield from (each.warning for each in seen if each.warning)
