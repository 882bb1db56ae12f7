"""Builds a job from a job file, from values on the command line, and from the folders of earlier runs.

Every mistake of the user raises a ConfigError of one line, which names the line in the file.
"""

import math
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, Literal, get_args, get_origin, get_type_hints

import msgspec

from emulator.forecast.cause_names import EFFECTS
from emulator.forecast.recorded import gap_seconds
from emulator.forecast.records.read import read_record
from emulator.forecast.records.rows import Hints, printable
from faultinject import JobShape, ScheduleError
from faultinject.errors import choose, shown
from ftruntime.protocol.config import Timeouts
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.sizes import MOST_RANKS

from .folders import Figures, figures_of, open_folder, with_seen
from .job import DERIVED, MONTH_HOURS, PlannedJob, Source
from .quantities import SHARES, amount, full_name, kind_of
from .record import log_sources, repair_times
from .yaml_text import KeyPath, Lines, file_text, parsed

MOST_REPLICAS = 256
MOST_RUN_HOURS = 24.0 * 365
MOST_SEEDS = 10_000
UNITS = {"seconds": " s", "minutes": " min", "gib": " GiB", "bytes": " bytes"}  # by the last word of a key
MOST_RUN_STEPS = 10_000_000
# Numbers lie in this range, unless ``_RANGES`` has another for their key. It keeps all arithmetic finite.
_RANGE = (1e-6, 1e9)
_RANGES = {
    "parameters": (1.0, 1e16),
    "lost_steps": (0, 1e15),
    "oversubscription": (1.0, 1e3),
    "mtbf_minutes": (0.01, 1e9),
    "repair_hours": (1e-6, MOST_RUN_HOURS),
    "maintenance_hours": (0.0, MONTH_HOURS),
    "days": (1e-6, 36_500),
    "microbatches": (1, 1 << 16),
    "window": (1, 1 << 16),
}
_PLACE = re.compile(r" - at `\$\.?(.*)`$")
# Numbers for which that range begins at 0, as it does for those whose default is 0.
_FROM_ZERO = (
    "checkpoint_every",
    "spare_hosts",
    "offender_share",
    "attention_share",
    "activations_gib",
    "extra_power",
)


def read_job(path: Path, folders: Sequence[Path] = (), settings: Sequence[str] = ()) -> PlannedJob:
    """Return the job of a job file, or of the folder of a dry run or a run. Raises ConfigError.

    folders:   more folders; they supply the figures that are not typed
    settings:  texts such as "model.step=20s", which win over the file
    """
    is_folder = path.is_dir()
    try:
        values, lines = ({}, {}) if is_folder else _typed(file_text(path))
    except ConfigError as error:
        raise ConfigError(f"{path}{error}") from None
    base = Path() if is_folder else path.parent
    for setting in settings:
        if _apply(setting, values, lines) == ("failures", "trace"):
            base = Path()
    opened = [open_folder(folder) for folder in ([path] if is_folder else []) + list(folders)]
    figures = figures_of(opened, _flat(values))
    try:
        job = with_seen(_converted(values, lines, figures), opened)
    except ConfigError as error:
        raise ConfigError(f"{path}{error}") from None
    return _with_log(job, base) if job.failures.trace else job


def _typed(text: str) -> tuple[dict[str, Any], Lines]:
    """Parse a job file. Return its values, under full key names and in their units, and each key's line."""
    values, lines = parsed(text)
    if not isinstance(values, dict):
        raise ConfigError(f": {shown(values)} is no job; write sections, as cluster: and model:")
    _known(values, PlannedJob, (), lines)
    return values, lines


def _apply(setting: str, values: dict[str, Any], lines: Lines) -> KeyPath:
    """Put one ``--set`` into ``values``, and return the path of its key."""
    match = re.fullmatch(r"(\w+)\.(\w+)=(.+)", setting)
    if match is None:
        raise ConfigError(
            f"--set {setting} does not fit; write a section, a key and a value, as model.step=20s"
        )
    section = match[1]
    try:
        ((key, value),) = _typed(f"{section}:\n  {match[2]}: {match[3]}")[0][section].items()
    except ConfigError as error:
        raise ConfigError(f"--set {setting}{re.sub('^, line [0-9]+', '', str(error))}") from None
    if isinstance(values.setdefault(section, {}), dict):
        values[section][key] = value
    lines[section, key] = 0
    return section, key


def _flat(values: dict[str, Any]) -> dict[str, Any]:
    sections = ((name, keys) for name, keys in values.items() if isinstance(keys, dict))
    return {
        f"{name}.{key}": value for name, keys in sections for key, value in keys.items() if value is not None
    }


def _converted(values: dict[str, Any], lines: Lines, figures: Figures) -> PlannedJob:
    """Build and validate a job from the user's ``values``, filling gaps with ``figures`` of earlier runs."""
    sources = dict.fromkeys(_flat(values), Source("typed"))
    if "model.optimizer" in sources and "model.state_bytes" not in figures:
        sources.setdefault("model.state_bytes", Source("typed"))
    for path, (value, source) in figures.items():
        name, _, key = path.partition(".")
        section = values.setdefault(name, {})
        if not isinstance(section, dict):
            continue
        if path not in sources:
            section[key] = value
            sources[path] = source
        elif isinstance(value, dict) and isinstance(section[key], dict):
            section[key] = value | section[key]
        elif isinstance(value, float) and source.kind != "typed" and value != section[key]:
            unit = UNITS.get(key.rpartition("_")[2], "")
            sources[path] = Source("typed", f"in place of {value:.4g}{unit}, {source.kind} ({source.note})")
    try:
        job = msgspec.convert(values, PlannedJob, strict=False)
    except msgspec.ValidationError as error:
        raise _at(lines, *_misfit(values, str(error))) from None
    check_job(job, lines)
    return msgspec.structs.replace(job, name=printable(job.name), sources=sources)


def _with_log(job: PlannedJob, base: Path) -> PlannedJob:
    failures = job.failures
    hints = Hints(
        columns=failures.trace_columns,
        keep=failures.trace_keep,
        drop=failures.trace_drop,
        ends=failures.trace_ends,
        causes=failures.trace_causes,
        cluster_hosts=(failures.trace_gpus or job.cluster.gpus) // job.cluster.gpus_per_host,
    )
    try:
        events, found = read_record(base / failures.trace, failures.trace_times, hints)
        gap_seconds(events)
    except ScheduleError as error:
        raise ConfigError(str(error)) from None
    repairs = repair_times(events)
    if repairs and "failures.repair_hours" not in job.sources:
        # A repair that the log does not time is not taken to be quicker than those that it does.
        hours = max(failures.repair_hours, fmean(repairs) / 3600)
        failures = msgspec.structs.replace(failures, repair_hours=hours)
    job = msgspec.structs.replace(job, failures=failures, recorded=events, read=found)
    return msgspec.structs.replace(job, sources=job.sources | log_sources(job))


def check_job(job: PlannedJob, lines: Lines | None = None) -> None:
    """Raise ConfigError for the job's first invalid value, prefixed with its line if ``lines`` has it."""
    for place, complaint in _complaints(job):
        raise _at(lines or {}, tuple(place.split(".")), f"{place} {complaint}")
    try:
        shape = JobShape(replicas=job.layout.replicas, ranks_per_replica=job.ranks_per_replica)
        job.failures.patterns.check(shape)
    except ScheduleError as error:
        raise _at(lines or {}, ("failures", str(error).partition(":")[0]), f"failures.{error}") from None


def _at(lines: Lines, place: KeyPath, complaint: str) -> ConfigError:
    """Return a ConfigError with ``complaint``, prefixed with the line of the key or of its nearest parent."""
    for end in range(len(place), 0, -1):
        if place[:end] in lines:
            line = lines[place[:end]]  # It is 0 for a value from the command line.
            return ConfigError(f", line {line}: {complaint}" if line else f" with --set: {complaint}")
    return ConfigError(f": {complaint}")


def _known(values: dict[str, Any], kind: type[msgspec.Struct], place: KeyPath, lines: Lines) -> None:
    """Convert amounts to the unit of their key, in place. Raises ConfigError for the first unknown key, and
    suggests the closest valid one."""
    hints = get_type_hints(kind)
    for key, value in list(values.items()):
        inner = (*place, str(key))
        full = "" if key in hints else full_name(str(key), hints)
        if full:
            if full in values:
                raise _at(lines, inner, f"{'.'.join(inner)} and {full} are the same; keep one of them")
            if not isinstance(value, str):
                remedy = f"write {kind_of(full).example}, or {full}: {shown(value)}"
                raise _at(lines, inner, f"{'.'.join(inner)} {shown(value)} has no unit; {remedy}")
            del values[key]
            key, inner, lines[*place, full] = full, (*place, full), lines.get(inner, 0)
            values[key] = value
        hint = hints.get(key)
        if isinstance(value, str) and {int, float} & {hint, *get_args(hint)}:
            values[key] = _amount(key, value, inner, lines)
        if key not in hints or key in DERIVED:
            remedy = choose(str(key), [name for name in hints if name not in DERIVED])
            raise _at(lines, inner, f"{'.'.join(inner)} is no setting; {remedy}")
        if isinstance(hint, type) and issubclass(hint, msgspec.Struct) and isinstance(value, dict):
            _known(value, hint, inner, lines)
        elif key == "timeouts" and isinstance(value, dict):
            _known_timeouts(value, inner, lines)


def _amount(key: str, text: str, place: KeyPath, lines: Lines) -> Any:
    """Parse an amount for ``key``. Other text is returned unchanged, and fails the type check later."""
    try:
        found = amount(key, text)
    except ConfigError as error:
        raise _at(lines, place, f"{'.'.join(place)} {shown(text)} does not fit: {error}") from None
    return text if found is None else found


def _known_timeouts(values: dict[str, Any], place: KeyPath, lines: Lines) -> None:
    for key in values:
        if isinstance(values[key], str):
            values[key] = _amount("timeout_seconds", values[key], (*place, str(key)), lines)
        if key not in Timeouts.__struct_fields__:
            inner = (*place, str(key))
            remedy = choose(str(key), Timeouts.__struct_fields__)
            raise _at(lines, inner, f"{'.'.join(inner)} is no time-out; {remedy}")


def _misfit(values: Any, message: str) -> tuple[KeyPath, str]:
    """Return the path of the key that a msgspec error is about, and a readable message for it."""
    found = _PLACE.search(message)
    place = tuple(re.findall(r"\w+", found[1])) if found else ()
    what = message[: found.start()] if found else message
    missing = re.search(r"missing required field `(\w+)`", message)
    if missing:
        return place, f"{'.'.join((*place, missing[1]))} is missing; write it"
    value = values
    kind: Any = PlannedJob
    for key in place:
        value = value.get(key) if isinstance(value, dict) else None
        kind = get_type_hints(kind).get(key) if hasattr(kind, "__struct_fields__") else None
    remedy = f"write {' or '.join(get_args(kind))}" if get_origin(kind) is Literal else _expected(what, place)
    if place[-1:] == ("trace_causes",):
        remedy = f"the effects are {', '.join(EFFECTS)}"
    return place, f"{'.'.join(place)} {shown(value)} does not fit: {remedy}"


def _expected(what: str, place: KeyPath) -> str:
    """Translate msgspec's type error into advice for a job file."""
    example = kind_of(place[-1]).example if place else ""
    for kind, remedy in (
        ("`int", "write a whole number"),
        ("`float", f"write a number, as {example}"),
        ("`date", "write a date, as 2027-03-01"),
        ("`bool", "write true or false"),
        ("`object", "write settings below it, each on a line of its own"),
    ):
        if what.startswith(f"Expected {kind}"):
            return remedy
    return "write a date, as 2027-03-01" if "RFC3339" in what else what.replace("`", "").lower()


def _complaints(job: PlannedJob) -> Iterator[tuple[str, str]]:
    """Yield the key and a complaint for each number out of range, and each contradiction between settings."""
    for name, section in job.sections.items():
        yield from _out_of_range(name, section)
    for key, value in job.runtime.timeouts.items():
        if not 0 < value < 1e9:
            yield f"runtime.timeouts.{key}", f"{value:g} does not fit; write seconds, more than 0"
    for key in ("mtbf_minutes", "weibull_shape", "bursts", "offenders", "per_component"):
        if job.failures.trace and getattr(job.failures, key):
            what = "contradicts failures.trace, which says how often failures come"
            yield f"failures.{key}", f"{what}; keep one"
    yield from _layout_complaints(job)
    if job.shrinks:
        yield from _shrink_complaints(job)
    if job.run.hours > MOST_RUN_HOURS:
        yield "run.hours", f"{job.run.hours:g} is more than a year; write fewer"
    if 3600 * job.run.hours / job.model.step_seconds > MOST_RUN_STEPS:
        what = f"{job.run.hours:g} are more than {MOST_RUN_STEPS:,} steps of model.step_seconds"
        yield "run.hours", f"{what}; write fewer"
    if job.run.seeds > MOST_SEEDS:
        yield "run.seeds", f"{job.run.seeds} is too many; write at most {MOST_SEEDS}"


def _out_of_range(name: str, section: msgspec.Struct) -> Iterator[tuple[str, str]]:
    for field in msgspec.structs.fields(section):
        key, value, place = field.name, getattr(section, field.name), f"{name}.{field.name}"
        if isinstance(value, bool) or not isinstance(value, int | float):
            continue
        least, most = _RANGES.get(key, (0, _RANGE[1]) if key in _FROM_ZERO or field.default == 0 else _RANGE)
        said = f"{value:g}" if isinstance(value, float) else shown(value)
        if not (value > 0 if least else value >= 0) or value == math.inf:
            yield place, f"{said} does not fit; write a number, {'more than 0' if least else '0 or more'}"
        if not least <= value <= most:
            yield place, f"{said} does not fit; write a number from {least:g} to {most:g}"
        if key in SHARES and value > 1:
            yield place, f"{value:g} does not fit; it is a share, at most 1"


def _shrink_complaints(job: PlannedJob) -> Iterator[tuple[str, str]]:
    if job.layout.spare_hosts is None:
        what = "shrink does nothing while there is always a spare host"
        yield "runtime.on_gpu_loss", f"{what}; set layout.spare_hosts, 0 or more"
    gpus, shrink = job.ranks_per_replica, job.shrink
    least, most = (1, gpus // 2) if shrink.by == "domain" else (2, gpus)
    if gpus < 2:
        yield "runtime.on_gpu_loss", "shrink needs replicas of 2 GPUs or more; write restart"
    elif not least <= shrink.domain_gpus <= most:
        what = f"{shrink.domain_gpus} does not fit replicas of {gpus:,} GPUs"
        yield "shrink.domain_gpus", f"{what}; write {least} to {most:,}"


def _layout_complaints(job: PlannedJob) -> Iterator[tuple[str, str]]:
    replicas, gpus, size = job.layout.replicas, job.cluster.gpus, job.ranks_per_replica
    if job.min_replicas > replicas:
        yield "layout.min_replicas", f"{job.min_replicas} is more than layout.replicas {replicas}; lower it"
    if gpus > MOST_RANKS:
        yield "cluster.gpus", f"{gpus:,} is too many; write at most {MOST_RANKS:,}"
    if not 1 <= replicas <= min(gpus, MOST_REPLICAS):
        yield "layout.replicas", f"{replicas} does not fit; write 1 to {min(gpus, MOST_REPLICAS)}"
    elif job.layout.ranks_per_replica is None and gpus % replicas:
        remedy = f"write a divisor, or ranks_per_replica {size} to use {size * replicas:,} of them"
        yield "layout.replicas", f"{replicas} does not divide cluster.gpus {gpus:,}; {remedy}"
    elif replicas * size > gpus:
        used = f"{size:,} x {replicas} replicas are {replicas * size:,} GPUs, and cluster.gpus is {gpus:,}"
        yield "layout.ranks_per_replica", f"{used}; write at most {gpus // replicas:,}"
