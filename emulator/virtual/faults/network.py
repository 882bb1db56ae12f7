"""Injects network faults: outages, loss, delay, duplicates and low bandwidth (``cluster/link_faults.py``)."""

from collections.abc import Iterator
from typing import Any

from faultinject import vocabulary as v

from ..cluster.link_faults import Group, LinkFault, LinkFaultKind
from .injector import Injector


def hinder(
    i: Injector, fault: v.AnyFault, kind: LinkFaultKind, amount: float, begin: float, end: float
) -> None:
    """Add a link fault of ``kind`` from ``begin`` to ``end``. If ``fault`` names two ranks or several groups,
    it affects the messages between them. Otherwise it affects all messages that its target sends."""
    seed = int(begin * 1000.0)
    for source, target in _ways(i, fault):
        i.job.network.add(LinkFault(kind, begin, end, source, target, amount, seed))


def _ways(i: Injector, fault: v.AnyFault) -> Iterator[tuple[Group, Group]]:
    """The (sender, receiver) groups of the affected messages."""
    shape, target = i.job.shape, fault.target()
    if target.name == "link":
        one, other = (Group(frozenset({r}), frozenset({p})) for r, p in target.value)
        yield from ((one, other), (other, one))
    elif target.name == "groups":
        sides = [Group(frozenset(group)) for group in target.value]
        yield from ((a, b) for a in sides for b in sides if a is not b)
    else:
        yield Group(target.replicas(shape), target.positions(shape)), Group()


def link_flap(i: Injector, fault: v.LinkFlap, now: float) -> None:
    _for_a_time(i, fault, LinkFaultKind.LOSSY, 1.0, now)


def message_loss(i: Injector, fault: v.MessageLoss, now: float) -> None:
    _for_a_time(i, fault, LinkFaultKind.LOSS, fault.share, now)


def message_delay(i: Injector, fault: v.MessageDelay, now: float) -> None:
    _for_a_time(i, fault, LinkFaultKind.DELAY, fault.seconds, now, fault.seconds)


def message_reorder(i: Injector, fault: v.MessageReorder, now: float) -> None:
    _for_a_time(i, fault, LinkFaultKind.JITTER, fault.seconds, now, fault.seconds)


def message_duplicate(i: Injector, fault: v.MessageDuplicate, now: float) -> None:
    _for_a_time(i, fault, LinkFaultKind.DOUBLE, fault.share, now)


def bandwidth_loss(i: Injector, fault: v.BandwidthLoss, now: float) -> None:
    _for_a_time(i, fault, LinkFaultKind.BANDWIDTH, max(1e-6, 1.0 / fault.factor), now)


def _for_a_time(
    i: Injector, fault: Any, kind: LinkFaultKind, amount: float, now: float, late: float = 0.0
) -> None:
    """Apply a link fault of ``kind`` for the duration of ``fault``.

    Delayed messages may be in flight for ``late`` more seconds, so the fault's end is logged that much later.
    The wait is at most ``reset_after_s``, since their connections are reset by then.
    """
    hinder(i, fault, kind, amount, now, now + fault.duration)
    i.later(fault.duration + min(late, i.job.reset_after_s), fault)


def partition(i: Injector, fault: v.Partition, now: float) -> None:
    """Cut the links between all sides, or with ``one_way`` those from the first side to the second."""
    if fault.link is not None:
        ways = list(_ways(i, fault))
    else:
        groups = fault.groups or _building_and_rest(i, fault)
        sides = [frozenset(p for p in group if p != "store") for group in groups]
        ways = [(Group(a), Group(b)) for a in sides for b in sides if a is not b and a and b]
        if i.runs_hub:
            _cut_store(i, fault, groups, sides)
    for source, target in ways[:1] if fault.one_way else ways:
        i.job.network.add(LinkFault(LinkFaultKind.DOWN, now, now + fault.duration, source, target))
    i.later(fault.duration, fault)


def _building_and_rest(i: Injector, fault: v.Partition) -> tuple[v.Group, ...]:
    assert fault.building is not None, "it has one target"
    inside = i.job.shape.replicas_of_building(fault.building)
    return inside, (*(r for r in range(i.job.shape.replicas) if r not in inside), "store")


def _cut_store(
    i: Injector, fault: v.Partition, groups: tuple[v.Group, ...], sides: list[frozenset[Any]]
) -> None:
    with_store = [n for n, group in enumerate(groups) if "store" in group]
    for n, side in enumerate(sides):
        if not with_store or n in with_store or not side:
            continue
        asks = not fault.one_way or n == 0
        answers = not fault.one_way or with_store[0] == 0
        i.hub.store.cut(side, fault.duration, requests=asks, answers=answers)
