"""Converts parsed JSON into faults and job shapes.

This file checks the names of kinds and fields, and suggests a correction for a typo. ``check.py`` checks
types and values.
"""

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from .check import typed
from .errors import ScheduleError, choose, shown
from .fields import FIELDS
from .shape import JobShape
from .vocabulary import JOB_KINDS, KINDS, Fault


def decode_of_kinds[Kind: Fault](raw: Any, place: str, kinds: Mapping[str, type[Kind]]) -> Kind:
    """Decode one fault of one of ``kinds``, and check its fields' names and types. Raises ScheduleError."""
    if not isinstance(raw, dict):
        write = 'write an object, as {"kind": "crash", ...}'
        raise ScheduleError(f"{place}: {shown(raw)} is not a fault; {write}")
    if "kind" not in raw:
        raise ScheduleError(f"{place}.kind: missing; {choose('', kinds)}")
    if not isinstance(kind := raw["kind"], str) or kind not in kinds:
        if isinstance(kind, str) and kind in KINDS | JOB_KINDS:
            command = "crashtest" if kind in JOB_KINDS else "emulate"
            raise ScheduleError(f"{place}.kind: {kind} cannot be injected here; give it to fthsdp {command}")
        raise ScheduleError(f"{place}.kind: {shown(kind)} is not a kind of fault; {choose(str(kind), kinds)}")
    cls = kinds[kind]
    fields = msgspec.structs.fields(cls)
    refuse_unknown(raw, ["kind", *(field.name for field in fields)], f"{place}.", f"a field of {raw['kind']}")
    for field in fields:
        if field.required and field.name not in raw:
            needs = f"{raw['kind']} needs it: write {FIELDS[field.name].write}"
            raise ScheduleError(f"{place}.{field.name}: missing; {needs}")
    return typed(raw, cls, place)


def decode_job(raw: Any) -> JobShape:
    """Decode the ``job`` section of a schedule into the shape of a job. Raises ScheduleError."""
    write = 'write an object, as {"replicas": 12, "ranks_per_replica": 64}'
    if not isinstance(raw, dict):
        raise ScheduleError(f"job: {shown(raw)} is not the shape of a job; {write}")
    refuse_unknown(raw, JobShape.__struct_fields__, "job.", "a size of a job")
    for name in ("replicas", "ranks_per_replica"):
        if name not in raw:
            raise ScheduleError(f"job.{name}: missing; {write}")
    try:
        return JobShape(**raw)
    except ScheduleError as error:
        raise ScheduleError(f"job.{error}") from None


def refuse_unknown(names: Iterable[str], known: Iterable[str], before: str, what: str) -> None:
    """Raise ScheduleError for the first of ``names`` that is not in ``known``.

    The message begins "{before}{name}: {name} is not {what}".
    """
    known = list(known)
    for name in names:
        if name not in known:
            place = f"{before}{name if name.isidentifier() else shown(name)}"
            raise ScheduleError(f"{place}: {shown(name)} is not {what}; {choose(name, known)}")
