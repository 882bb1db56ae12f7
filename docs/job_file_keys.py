"""Generates the reference page of job file keys from the sections' docstrings."""

import inspect
import re
from collections.abc import Iterator
from typing import Any, Literal, get_args, get_origin, get_type_hints

import msgspec

from emulator.forecast.job import PlannedJob, Section
from emulator.forecast.quantities import kind_of

TITLE = """\
This page lists every key that [`fthsdp validate`](forecasts.md) reads.

A bare number has the unit that its key ends with. If the value has a unit, the key may leave its own out, as
in `mtbf: 18 min` or `hbm: 80 GB`. You may write counts as `405B` and shares as `94%`. Where a key has several
choices, the first is the default.
"""


def page() -> str:
    """The page, in Markdown."""
    return TITLE + "".join(_section(name, kind) for name, kind in _sections())


def _sections() -> Iterator[tuple[str, type[Section]]]:
    for name, kind in get_type_hints(PlannedJob).items():
        if isinstance(kind, type) and issubclass(kind, Section):
            yield name, kind


def _section(name: str, kind: type[Section]) -> str:
    meaning, hints = meanings(kind), get_type_hints(kind)
    first = (kind.__doc__ or "").partition("\n")[0]
    lines = [f"\n## {name}\n", f"{first}\n", "| key | default | meaning |", "|---|---|---|"]
    for field in msgspec.structs.fields(kind):
        lines.append(f"| `{field.name}` | {_default(field, hints[field.name])} | {meaning[field.name]} |")
    return "\n".join(lines) + "\n"


def meanings(kind: type[Section]) -> dict[str, str]:
    """What each key means: the docstring has "key:  meaning" on a line, which may go on below."""
    found: dict[str, str] = {}
    keys: list[str] = []
    for line in inspect.cleandoc(kind.__doc__ or "").splitlines()[1:]:
        match = re.match(r"((?:[a-z_]+, )*[a-z_]+):\s+(.*)", line)
        if match:
            keys = match[1].split(", ")
            found.update(dict.fromkeys(keys, match[2]))
        elif keys and line.strip():
            found.update({key: f"{found[key]} {line.strip()}" for key in keys})
    return found


def _default(field: msgspec.structs.FieldInfo, hint: Any) -> str:
    if field.required:
        return f"must be given, as {kind_of(field.name).example}" if hint is float else "must be given"
    choices = get_args(hint) if get_origin(hint) is Literal else ()
    value = field.default if field.default is not msgspec.NODEFAULT else None
    said = (
        ""
        if not isinstance(value, str | int | float)
        else f"{value:g}"
        if isinstance(value, float)
        else str(value).lower()
    )
    return (
        " or ".join(each for each in dict.fromkeys((said or "(detected)", *choices)) if each)
        if choices
        else said
    )
