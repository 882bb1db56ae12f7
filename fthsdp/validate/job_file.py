"""Strict parsing of job files (YAML, and so JSON).

Every user error raises a one-line ConfigError that names the line in the file.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal, get_args, get_origin, get_type_hints

import msgspec

from faultinject import JobShape, ScheduleError
from faultinject.errors import choose, shown
from faultinject.model import Patterns
from faultinject.recorded import gap_seconds, read_record
from ftruntime.protocol.config import Timeouts
from ftruntime.protocol.errors import ConfigError

from .job import Job, Section
from .quantities import SHARES, amount, full_name, kind_of

MOST_BYTES = 1 << 20
MOST_GPUS, MOST_REPLICAS, MOST_RUN_HOURS, MOST_SEEDS = 1 << 24, 256, 24.0 * 365, 10_000

Path_ = tuple[str, ...]
Lines = dict[Path_, int]  # key path -> line of its last key
_PLACE = re.compile(r" - at `\$\.?(.*)`$")
# Numbers that may be 0. All others must be positive.
_FROM_ZERO = (
    "checkpoint_every",
    "spare_hosts",
    "lost_steps",
    "offenders",
    "bursts",
    "offender_share",
    "activations_gib",
    "maintenance_hours",
    "extra_power",
)


def read_job(path: Path) -> Job:
    """The job of a file. Raises ConfigError."""
    try:
        job = parse_job(_text(path))
    except ConfigError as error:
        raise ConfigError(f"{path}{error}") from None
    if not job.failures.trace:
        return job
    try:
        events, found = read_record(path.parent / job.failures.trace, job.failures.trace_times)
        gap_seconds(events)
    except ScheduleError as error:
        raise ConfigError(str(error)) from None
    return msgspec.structs.replace(job, recorded=events, read=found)


def parse_job(text: str) -> Job:
    """The same from text; the error begins with the line, as ", line 3: ...", or with ": "."""
    values, lines = _parsed(text)
    if not isinstance(values, dict):
        raise ConfigError(f": {shown(values)} is no job; write sections, as cluster: and model:")
    _known(values, Job, (), lines)
    try:
        job = msgspec.convert(values, Job, strict=False)
    except msgspec.ValidationError as error:
        raise _at(lines, *_misfit(values, str(error))) from None
    check_job(job, lines)
    return job


def check_job(job: Job, lines: Lines | None = None) -> None:
    """Raises ConfigError for the first invalid value, prefixed with its line if ``lines`` has it."""
    for place, complaint in _complaints(job):
        raise _at(lines or {}, tuple(place.split(".")), complaint)


def _at(lines: Lines, place: Path_, complaint: str) -> ConfigError:
    """The error, prefixed with the line of the key or of its nearest parent in the file."""
    for end in range(len(place), 0, -1):
        if place[:end] in lines:
            return ConfigError(f", line {lines[place[:end]]}: {complaint}")
    return ConfigError(f": {complaint}")


def _text(path: Path) -> str:
    if path.is_dir():
        raise ConfigError(" is a directory; name a job file, as examples/jobs/paper-98k.yaml")
    try:
        with path.open("rb") as file:
            raw = file.read(MOST_BYTES + 1)
        if len(raw) > MOST_BYTES:
            raise ConfigError(f" is longer than {MOST_BYTES} bytes; that is no job file")
        return raw.decode().replace("\N{NO-BREAK SPACE}", " ")  # as text copied from a web page has
    except FileNotFoundError:
        raise ConfigError(": no such file; check the path") from None
    except OSError as error:
        raise ConfigError(f" cannot be read ({error.strerror}); check the path and its permissions") from None
    except UnicodeDecodeError:
        raise ConfigError(" is not text; name a YAML file") from None


def _parsed(text: str) -> tuple[Any, Lines]:
    """The parsed values, and the line of each key."""
    try:
        import yaml
    except ImportError:
        raise ConfigError(': reading job files needs PyYAML; pip install "fthsdp[validate]"') from None
    try:
        node, values = yaml.compose(text, Loader=yaml.SafeLoader), yaml.safe_load(text)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        where = f", line {mark.line + 1}" if mark else ""
        raise ConfigError(
            f"{where}: is not YAML: {error.problem or error.context}; correct the syntax"
        ) from None
    except (yaml.YAMLError, RecursionError, ValueError) as error:
        raise ConfigError(f": is not YAML: {' '.join(str(error).split())}; correct the syntax") from None
    lines: Lines = {}
    if node is not None:
        _mark(node, (), lines)
    return values, lines


def _mark(node: Any, place: Path_, lines: Lines) -> None:
    """Record the line of each key. Raises ConfigError for a duplicate, where YAML would take the last."""
    if node.id != "mapping":
        return
    for key, value in node.value:
        inner = (*place, str(key.value))
        line = key.start_mark.line + 1
        if inner in lines:
            name = ".".join(inner)
            raise ConfigError(
                f", line {line}: {name} stands on line {lines[inner]} already; keep one of them"
            )
        lines[inner] = line
        if value.id == "scalar" and ":" in value.value and value.tag.endswith((":int", ":float")):
            name = ".".join(inner)  # YAML itself would read 18:00 as 1080
            raise ConfigError(
                f", line {line}: {name} {value.value} does not fit: write it with a unit, as 18 min"
            )
        _mark(value, inner, lines)


def _known(values: dict[str, Any], kind: type[msgspec.Struct], place: Path_, lines: Lines) -> None:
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
        if isinstance(value, str) and _numeric(hints.get(key)):
            values[key] = _amount(key, value, inner, lines)
        if key not in hints or key in ("recorded", "read"):
            raise _at(lines, inner, f"{'.'.join(inner)} is no setting; {choose(str(key), hints)}")
        if (
            isinstance(hints[key], type)
            and issubclass(hints[key], msgspec.Struct)
            and isinstance(value, dict)
        ):
            _known(value, hints[key], inner, lines)
        elif key == "timeouts" and isinstance(value, dict):
            _known_timeouts(value, inner, lines)


def _numeric(hint: Any) -> bool:
    return bool({int, float} & {hint, *get_args(hint)})


def _amount(key: str, text: str, place: Path_, lines: Lines) -> Any:
    """Parse an amount for ``key``. Other text is returned unchanged, and fails the type check later."""
    try:
        found = amount(key, text)
    except ConfigError as error:
        raise _at(lines, place, f"{'.'.join(place)} {shown(text)} does not fit: {error}") from None
    return text if found is None else found


def _known_timeouts(values: dict[str, Any], place: Path_, lines: Lines) -> None:
    for key in values:
        if isinstance(values[key], str):
            values[key] = _amount("timeout_seconds", values[key], (*place, str(key)), lines)
        if key not in Timeouts.__struct_fields__:
            inner = (*place, str(key))
            remedy = choose(str(key), Timeouts.__struct_fields__)
            raise _at(lines, inner, f"{'.'.join(inner)} is no time-out; {remedy}")


def _misfit(values: Any, message: str) -> tuple[Path_, str]:
    """The key path of a msgspec error, and a readable message for it."""
    found = _PLACE.search(message)
    place = tuple(re.findall(r"\w+", found[1])) if found else ()
    what = message[: found.start()] if found else message
    missing = re.search(r"missing required field `(\w+)`", message)
    if missing:
        return place, f"{'.'.join((*place, missing[1]))} is missing; write it"
    value = values
    for key in place:
        value = value.get(key) if isinstance(value, dict) else None
    choices = _choices(place)
    remedy = f"write {' or '.join(choices)}" if choices else _expected(what, place)
    return place, f"{'.'.join(place)} {shown(value)} does not fit: {remedy}"


def _expected(what: str, place: Path_) -> str:
    """Translate msgspec's type error into advice for a job file."""
    example = kind_of(place[-1]).example if place else ""
    for kind, remedy in (
        ("`int", "write a whole number"),
        ("`float", f"write a number, as {example}"),
        ("`bool", "write true or false"),
        ("`object", "write settings below it, each on a line of its own"),
    ):
        if what.startswith(f"Expected {kind}"):
            return remedy
    return what.replace("`", "").lower()


def _choices(place: Path_) -> tuple[str, ...]:
    """The allowed values at ``place``, if it is a Literal."""
    kind: Any = Job
    for key in place:
        kind = get_type_hints(kind).get(key) if hasattr(kind, "__struct_fields__") else None
    return get_args(kind) if get_origin(kind) is Literal else ()


def _complaints(job: Job) -> Iterator[tuple[str, str]]:
    """(place, what is wrong) of numbers out of range, and of settings that contradict each other."""
    for section in job.__struct_fields__:
        if isinstance(getattr(job, section), Section):
            yield from _out_of_range(section, getattr(job, section))
    for key, value in job.runtime.timeouts.items():
        place = f"runtime.timeouts.{key}"
        if not 0 < value < 1e9:
            yield place, f"{place} {value:g} does not fit; write seconds, more than 0"
    if job.failures.trace and job.failures.mtbf_minutes:
        what = (
            "failures.mtbf_minutes contradicts failures.trace, which says how often failures come; keep one"
        )
        yield "failures.mtbf_minutes", what
    yield from _layout_complaints(job)
    if job.shrinks:
        yield from _shrink_complaints(job)
    if job.run.hours > MOST_RUN_HOURS:
        yield "run.hours", f"run.hours {job.run.hours:g} is more than a year; write fewer"
    if job.run.seeds > MOST_SEEDS:
        yield "run.seeds", f"run.seeds {job.run.seeds} is too many; write at most {MOST_SEEDS}"
    failures = job.failures
    try:
        shape = JobShape(replicas=job.layout.replicas, ranks_per_replica=job.ranks_per_replica)
        Patterns(**{name: getattr(failures, name) for name in Patterns.__struct_fields__}).check(shape)
    except ScheduleError as error:
        yield f"failures.{str(error).partition(':')[0]}", f"failures.{error}"


def _out_of_range(name: str, section: msgspec.Struct) -> Iterator[tuple[str, str]]:
    for key in section.__struct_fields__:
        value, place = getattr(section, key), f"{name}.{key}"
        if isinstance(value, bool) or not isinstance(value, int | float):
            continue
        low = value >= 0 if key in _FROM_ZERO else value > 0
        if not (low and value < math.inf):
            least = "0 or more" if key in _FROM_ZERO else "more than 0"
            yield place, f"{place} {value:g} does not fit; write a number, {least}"
        if key in SHARES and value > 1:
            yield place, f"{place} {value:g} does not fit; it is a share, at most 1"


def _shrink_complaints(job: Job) -> Iterator[tuple[str, str]]:
    if job.layout.spare_hosts is None:
        what = "runtime.on_gpu_loss shrink does nothing while there is always a spare host"
        yield "runtime.on_gpu_loss", f"{what}; set layout.spare_hosts, 0 or more"
    gpus, shrink = job.ranks_per_replica, job.shrink
    least, most = (1, gpus // 2) if shrink.by == "domain" else (2, gpus)
    if gpus < 2:
        yield (
            "runtime.on_gpu_loss",
            "runtime.on_gpu_loss shrink needs replicas of 2 GPUs or more; write restart",
        )
    elif not least <= shrink.domain_gpus <= most:
        what = f"shrink.domain_gpus {shrink.domain_gpus} does not fit replicas of {gpus:,} GPUs"
        yield "shrink.domain_gpus", f"{what}; write {least} to {most:,}"


def _layout_complaints(job: Job) -> Iterator[tuple[str, str]]:
    layout, gpus = job.layout, job.cluster.gpus
    if job.min_replicas > layout.replicas:
        least = f"layout.min_replicas {job.min_replicas}"
        yield "layout.min_replicas", f"{least} is more than layout.replicas {layout.replicas}; lower it"
    if gpus > MOST_GPUS:
        yield "cluster.gpus", f"cluster.gpus {gpus:,} is too many; write at most {MOST_GPUS:,}"
    if not 1 <= layout.replicas <= min(gpus, MOST_REPLICAS):
        most = min(gpus, MOST_REPLICAS)
        yield "layout.replicas", f"layout.replicas {layout.replicas} does not fit; write 1 to {most}"
    elif layout.ranks_per_replica is None and gpus % layout.replicas:
        near = gpus // layout.replicas * layout.replicas
        yield (
            "layout.replicas",
            f"layout.replicas {layout.replicas} does not divide cluster.gpus {gpus:,}; "
            f"write a divisor, or ranks_per_replica {gpus // layout.replicas} to use {near:,} of them",
        )
    elif layout.replicas * job.ranks_per_replica > gpus:
        place, size = "layout.ranks_per_replica", job.ranks_per_replica
        used = f"{size:,} x {layout.replicas} replicas are {layout.replicas * size:,} GPUs"
        most = gpus // layout.replicas
        yield place, f"{place} {used}, and cluster.gpus is {gpus:,}; write at most {most:,}"
