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
        _check_point(fault, place, either)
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


def _check_point(fault: Fault, place: str, either: str) -> None:
    """Raise ScheduleError if the fault's point is unknown, or is combined with a time or a phase."""
    assert fault.point is not None
    if fault.point not in POINTS:
        text = f"{shown(fault.point)} is not a fault point"
        raise ScheduleError(f"{place}.point: {text}; {choose(fault.point, POINTS)}")
    for name in ("at", "phase"):
        value = getattr(fault, name)
        if value is not None:
            beside = f"stands beside point {shown(fault.point)}"
            raise ScheduleError(f"{place}.{name}: {shown(value)} {beside}; {either}")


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
    for name, inner, what, size in (
        ("rank", "position", "positions", shape.ranks_per_replica),
        ("host", "host", "hosts", shape.hosts_per_replica),
        ("rack", "rack", "racks", shape.racks_per_replica),
    ):
        _check_pair(
            f"{place}.{name}", getattr(fault, name, None), inner, f"a replica has {what}", size, shape
        )
    for end in getattr(fault, "link", None) or ():
        having, size = "a replica has positions", shape.ranks_per_replica
        _check_pair(f"{place}.link", end, "position", having, size, shape)
    for name, having, size in (
        ("replica", "the job has replicas", shape.replicas),
        ("position", "a replica has positions", shape.ranks_per_replica),
        ("building", "the job has buildings", shape.buildings_used),
    ):
        number = getattr(fault, name, None)
        if number is not None:
            _check_number(f"{place}.{name}", number, name, number, having, size)
    _check_parties(getattr(fault, "groups", None) or (), f"{place}.groups", shape)


def _check_pair(
    place: str, pair: tuple[int, int] | None, inner: str, having: str, size: int, shape: JobShape
) -> None:
    if pair is not None:
        _check_replica(place, pair, pair[0], shape)
        _check_number(place, pair, inner, pair[1], having, size)


def _check_parties(groups: tuple[Group, ...], place: str, shape: JobShape) -> None:
    for group in groups:
        for party in group:
            if party != "store":
                _check_replica(place, groups, party, shape)


def _check_replica(place: str, value: Any, replica: int, shape: JobShape) -> None:
    _check_number(place, value, "replica", replica, "the job has replicas", shape.replicas)


def _check_number(place: str, value: Any, what: str, number: int, having: str, size: int) -> None:
    if number >= size:
        remedy = f"{having} 0 to {size - 1}; choose one of them"
        raise ScheduleError(f"{place}: {shown(value)} names {what} {number}, but {remedy}")
