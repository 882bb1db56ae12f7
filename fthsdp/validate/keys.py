"""Generates the reference page of job file keys from the sections' docstrings.

python -m fthsdp.validate.keys > docs/job-file.md
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from typing import Any, Literal, get_args, get_origin, get_type_hints

import msgspec

from .job import Job, Section
from .quantities import kind_of

TITLE = """\
# Keys of a job file

Made by `python -m fthsdp.validate.keys`. [How a job is judged](validate.md).

A bare number is in the unit that its key ends with. With a unit, the key may leave it out: `mtbf: 18 min`,
`hbm: 80 GB`. Numbers of things may be written as `405B`, shares as `94%`. The first choice is the default.
"""


def page() -> str:
    """The page, in Markdown."""
    return TITLE + "".join(_section(name, kind) for name, kind in _sections())


def _sections() -> Iterator[tuple[str, type[Section]]]:
    for name, kind in get_type_hints(Job).items():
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
    for line in (kind.__doc__ or "").splitlines()[1:]:
        match = re.match(r"    ((?:[a-z_]+, )*[a-z_]+):\s+(.*)", line)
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
    said = "" if value in (None, "") else f"{value:g}" if isinstance(value, float) else str(value).lower()
    return (
        " or ".join(each for each in dict.fromkeys((said or "(detected)", *choices)) if each)
        if choices
        else said
    )


if __name__ == "__main__":
    sys.stdout.write(page())
