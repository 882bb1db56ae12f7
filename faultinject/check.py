"""Validates faults: their types, ranges and onsets, and their targets against the shape of a job.

Faults from a file and faults that a program built pass the same checks, and so get the same error messages.
"""

import re
from typing import Any

import msgspec

from ftruntime.protocol.sizes import MOST_AMOUNT

from .errors import ScheduleError, choose, shown
from .fields import FIELDS
from .points import POINTS
from .shape import JobShape
from .vocabulary import Fault, Group, Link, kind_of

_FIELD_AT_FAULT = re.compile(r" - at `\$\.(\w+)")  # the path that msgspec puts at the end
# A shorter fault would end when it begins, and a shorter period would fill the memory with events.
_LEAST = {"duration": 1e-6, "delay": 0, "seconds": 0, "period": 1e-3, "factor": 1, "count": 1, "versions": 1}


def misfit(place: str, name: str, value: Any) -> ScheduleError:
    """Return the error for an invalid ``value`` in the field ``name`` of the fault at ``place``."""
    return ScheduleError(f"{place}.{name}: {shown(value)} does not fit; write {FIELDS[name].write}")


def typed[Kind: Fault](raw: dict[str, Any], cls: type[Kind], place: str) -> Kind:
    """Build a fault of class ``cls`` from a complete set of fields. Raises ScheduleError for a wrong type.

    The message names the wrong field, and describes its valid values from ``fields.py``.
    """
    try:
        return msgspec.convert(raw, cls)
    except msgspec.ValidationError as error:
        where = _FIELD_AT_FAULT.search(str(error))
        assert where is not None, str(error)
        raise misfit(place, where[1], raw[where[1]]) from None


def check_fault(fault: Fault, place: str, shape: JobShape | None) -> None:
    """Raise ScheduleError for a fault's first mistake. ``place`` names the fault, as in ``faults[3]``.

    Without a ``shape``, the numbers of its targets are only checked to be 0 or more.
    """
    typed(msgspec.to_builtins(fault, enc_hook=repr), type(fault), place)  # a program may put in anything
    _check_ranges(fault, place)
    check_onset(fault, place)
    _check_one_target(fault, place)
    groups: tuple[Group, ...] | None = getattr(fault, "groups", None)
    if groups is not None:
        _check_groups(fault, groups, place)
    link: Link | None = getattr(fault, "link", None)
    if link is not None and (link[0][1] != link[1][1] or link[0] == link[1]):
        raise ScheduleError(f"{place}.link: {shown(link)} is no link; write {FIELDS['link'].write}")
    if shape is not None:
        _check_targets(fault, place, shape)


def _check_ranges(fault: Fault, place: str) -> None:
    for name in fault.__struct_fields__:
        value = getattr(fault, name)
        if value is not None and not FIELDS[name].fits(value):
            raise misfit(place, name, value)
        if value is not None and name in _LEAST and not _LEAST[name] <= value <= MOST_AMOUNT:
            remedy = f"write a number from {_LEAST[name]:g} to {MOST_AMOUNT:g}"
            raise ScheduleError(f"{place}.{name}: {shown(value)} does not fit; {remedy}")


def check_onset(fault: Fault, place: str) -> None:
    """Raise ScheduleError unless the fault has exactly one onset: a time, a step and phase, or a point."""
    either = 'give one of "at", "step" and "phase", or "point"'
    if fault.point is not None:
        if fault.point not in POINTS:
            text = f"{shown(fault.point)} is not a fault point"
            raise ScheduleError(f"{place}.point: {text}; {choose(fault.point, POINTS)}")
        for name in ("at", "phase"):
            if (value := getattr(fault, name)) is not None:
                beside = f"stands beside point {shown(fault.point)}"
                raise ScheduleError(f"{place}.{name}: {shown(value)} {beside}; {either}")
        return
    if fault.at is None and fault.step is None and fault.phase is None:
        raise ScheduleError(f"{place}: {kind_of(fault)} has no onset; {either}")
    for name, other in (("step", "phase"), ("phase", "step")):
        value = getattr(fault, name)
        if value is not None and fault.at is not None:
            beside = f"stands beside at {shown(fault.at)}"
            raise ScheduleError(f"{place}.{name}: {shown(value)} {beside}; {either}")
        if value is not None and getattr(fault, other) is None:
            beside = f"missing beside {name} {shown(value)}"
            raise ScheduleError(f"{place}.{other}: {beside}; write {FIELDS[other].write}")


def _check_one_target(fault: Fault, place: str) -> None:
    given = [name for name in fault.ONE_OF if getattr(fault, name) is not None]
    if fault.ONE_OF and len(given) != 1:
        has = " and ".join(given) if given else "no target"
        names = " or ".join(fault.ONE_OF)
        raise ScheduleError(f"{place}: {kind_of(fault)} has {has}; give exactly one of {names}")


def _check_groups(fault: Fault, groups: tuple[Group, ...], place: str) -> None:
    text = f"{place}.groups: {shown(groups)}"
    if len(groups) < 2 or not all(groups):
        raise ScheduleError(f"{text} separates nothing; write two or more groups, none empty")
    if getattr(fault, "one_way", False) and len(groups) != 2:
        raise ScheduleError(f"{text} are {len(groups)} groups; one_way needs exactly 2")
    parties = [party for group in groups for party in group]
    for party in parties:
        if party != "store" and party < 0:
            raise misfit(place, "groups", groups)
        if party == "store" and not hasattr(fault, "one_way"):
            raise ScheduleError(f'{text} names "store"; {kind_of(fault)} is between replicas alone')
        if parties.count(party) > 1:
            raise ScheduleError(f"{text} names {shown(party)} twice; name each party once")


def _check_targets(fault: Fault, place: str, shape: JobShape) -> None:
    """Raise ScheduleError if the fault names a replica, position or host that the job does not have."""
    name, target = fault.target()
    named: list[tuple[Any, str, int]]  # the value to show, and each number in it with what that counts
    if name == "groups":
        named = [(target, "replica", party) for group in target for party in group if party != "store"]
    elif name in ("rank", "link", "host", "rack"):
        parts = "replica", name if name in ("host", "rack") else "position"
        pairs = target if name == "link" else [target]
        named = [(pair, what, number) for pair in pairs for what, number in zip(parts, pair, strict=True)]
    else:
        named = [(target, name, target)] if name else []
    sizes = {
        "replica": ("the job", shape.replicas),
        "building": ("the job", shape.buildings_used),
        "position": ("a replica", shape.ranks_per_replica),
        "host": ("a replica", shape.hosts_per_replica),
        "rack": ("a replica", shape.racks_per_replica),
    }
    for value, what, number in named:
        owner, size = sizes[what]
        if number >= size:
            remedy = f"{owner} has {what}s 0 to {size - 1}; choose one of them"
            raise ScheduleError(f"{place}.{name}: {shown(value)} names {what} {number}, but {remedy}")
