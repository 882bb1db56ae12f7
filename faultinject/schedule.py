"""A schedule: the faults of a run as a JSON file that a person can write and a run can replay."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.sizes import MOST_FILE_MIB
from ftruntime.system.files import check_rows, decoded, read_input
from ftruntime.system.formats import refusal

from .check import check_fault
from .decode import decode_job, decode_of_kinds, refuse_unknown
from .errors import ScheduleError, shown
from .shape import JobShape
from .vocabulary import KINDS, AnyFault

SCHEMA = 1
MAX_FAULTS = 100_000


class Schedule(msgspec.Struct, frozen=True, kw_only=True):
    """Lists the faults of a run. Those due together strike in the listed order (``docs/crash-test.md``).

    The optional ``job`` is the shape of the job that the schedule was written for. A run validates the faults
    against its own shape instead.
    """

    schema: int = SCHEMA
    job: JobShape | None = None
    faults: tuple[AnyFault, ...] = ()


def load(path: str | Path, shape: JobShape | None = None, kinds: Mapping[str, type[Any]] = KINDS) -> Schedule:
    """Reads a schedule from a file and checks it against ``shape``, or else against its own job.

    ``kinds`` are the faults that it may have; by default those of the emulator.
    Raises ScheduleError, whose message begins with the path, for anything wrong with it.
    """
    try:
        return _schedule(read_json(path), shape, kinds)
    except ScheduleError as error:
        raise ScheduleError(f"{_printable(path)}: {error}") from None


def loads(text: str | bytes, shape: JobShape | None = None) -> Schedule:
    """Parse a schedule from JSON text, and check it as ``load`` does. Raises ScheduleError."""
    return _schedule(parse_json(text), shape, KINDS)


def _schedule(raw: Any, shape: JobShape | None, kinds: Mapping[str, type[Any]]) -> Schedule:
    if not isinstance(raw, dict):
        write = 'write an object, as {"schema": 1, "faults": [...]}'
        raise ScheduleError(f"schedule: {shown(raw)} is not a schedule; {write}")
    if "schema" not in raw:
        raise ScheduleError(f'schema: missing; write "schema": {SCHEMA}')
    _check_schema(raw["schema"])
    refuse_unknown(raw, Schedule.__struct_fields__, "", "a part of a schedule")
    job = None if raw.get("job") is None else decode_job(raw["job"])
    if "faults" not in raw:
        raise ScheduleError('faults: missing; write "faults": [...], which may be empty')
    if not isinstance(faults := raw["faults"], list):
        raise ScheduleError(f"faults: {shown(faults)} is not a list; write a list of faults")
    check_number(faults)
    schedule = Schedule(
        job=job, faults=tuple(decode_of_kinds(f, f"faults[{i}]", kinds) for i, f in enumerate(faults))
    )
    check(schedule, shape)
    return schedule


def dump(schedule: Schedule, path: str | Path) -> None:
    """Writes a schedule to a file, one fault a line. Raises ScheduleError for one that is not valid."""
    text = dumps(schedule)
    try:
        Path(path).write_text(text, encoding="utf-8")
    except OSError as error:
        why = f"cannot be written ({error.strerror}); choose another path"
        raise ScheduleError(f"{_printable(path)}: {why}") from None


def dumps(schedule: Schedule) -> str:
    """A schedule as JSON text that ``loads`` reads back. Raises ScheduleError if it is not valid."""
    check(schedule)
    job = "" if schedule.job is None else f' "job": {_line(schedule.job)},\n'
    lines = ",\n".join(f"  {_line(fault)}" for fault in schedule.faults)
    return f'{{"schema": {schedule.schema},\n{job} "faults": [\n{lines}\n]}}\n'


def check(schedule: Schedule, shape: JobShape | None = None) -> None:
    """Raise ScheduleError at the first mistake. Targets must exist in ``shape``, by default
    ``schedule.job``."""
    _check_schema(schedule.schema)
    check_number(schedule.faults)
    for index, fault in enumerate(schedule.faults):
        check_fault(fault, f"faults[{index}]", shape or schedule.job)


def _line(value: Any) -> str:
    return msgspec.json.format(msgspec.json.encode(value), indent=0).decode()


def _check_schema(number: Any) -> None:
    if why := refusal(number, SCHEMA, "schema"):
        raise ScheduleError(why)


def check_number(faults: Sequence[Any]) -> None:
    if len(faults) > MAX_FAULTS:
        raise ScheduleError(f"faults: {len(faults)} are too many; write at most {MAX_FAULTS}")


def read_json(path: str | Path) -> Any:
    """Return the JSON value in a file of faults. Raises ScheduleError, whose message lacks the path."""
    try:
        check_rows(content := read_input(Path(path), "a schedule file", MOST_FILE_MIB))
    except ConfigError as error:
        raise ScheduleError(str(error)) from None
    return parse_json(decoded(content))


def parse_json(given: str | bytes) -> Any:
    """Return the JSON value in a text of faults. Raises ScheduleError."""
    text = given.encode(errors="surrogatepass") if isinstance(given, str) else given
    try:
        return msgspec.json.decode(text)
    except RecursionError:
        raise ScheduleError("not JSON: nested too deep; write a list of flat faults") from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ScheduleError(_malformed(text, error)) from None


def _malformed(text: bytes, error: Exception) -> str:
    """Return the message for invalid JSON, with the line and column that an editor would show."""
    reason, found, position = str(error).partition(" (byte ")
    if not found:  # the text ends too early, is not UTF-8, or has a number beyond any float
        return f"not JSON: {reason.partition(' - at ')[0].lower()}; mend the syntax"
    end = int(position.rstrip(")"))
    line = text.count(b"\n", 0, end) + 1
    column = end - text.rfind(b"\n", 0, end)
    near = ascii(text[end : end + 12].decode(errors="replace"))
    return f"not JSON: line {line}, column {column}, at {near}; mend the syntax there"


def _printable(path: str | Path) -> str:
    return str(path) if str(path).isprintable() else repr(str(path))
