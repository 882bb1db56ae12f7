"""Extracts the protocol's decisions from an event log, as lines of text that do not depend on timing.

A line records which plan was committed or given up, who trained which samples, what that does to the ledger,
and with which state a replica has come back. ``LEFT_OUT`` lists what depends on timing.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import zip_longest

import msgspec

from conformance.checker import Entry
from conformance.checker.entries import Head, Member, Plan

LEFT_OUT = (
    "times, versions and numbers of rounds, and lineages, which have them; who of equals wrote a decision, "
    "and how often in a row a plan was given up; rounds in which nobody could train; "
    "which donors hand a state on; what is planned for a replica that is dying"
)


def decisions(entries: Iterable[Entry], steps: int) -> list[str]:
    """Return a line for each decision in the log, up to the commit of step ``steps``. Steps count from 0."""
    found: list[str] = []
    for line in _lines(entries, steps):
        if line not in found[-1:]:
            found.append(line)
    return found


def first_difference(found: Mapping[str, Sequence[str]]) -> tuple[int, dict[str, str]] | None:
    """Compare the drivers' lines in ``found``. Return the number (from 1) of the first line that differs and
    each driver's text there ("" past its end), or None if all agree."""
    for number, lines in enumerate(zip_longest(*found.values(), fillvalue=""), 1):
        if len(set(lines)) > 1:
            return number, dict(zip(found, lines, strict=True))
    return None


def _lines(entries: Iterable[Entry], steps: int) -> Iterator[str]:
    plan: Plan | None = None
    fetching: dict[Member, int] = {}
    for entry in entries:
        if entry[0] != "head":
            continue
        head = msgspec.convert(entry, Head)
        if head.closed is not None and plan is not None and plan.kind == "train":
            committed = head.closed.outcome == "committed"
            yield from _returned(plan, fetching) if committed else ()
            yield _outcome(plan, head)
            if committed and plan.base_step + 1 >= steps:
                return
        if head.rollback is not None:
            yield f"back to step {head.rollback.to_step} from {head.rollback.source}"
        plan = head.plan
        for replica, life, step, _ in () if plan is None else plan.catchers:
            if step >= 0:
                fetching[replica, life] = step


def _returned(plan: Plan, fetching: dict[Member, int]) -> Iterator[str]:
    """Yield a line for each replica that has fetched a state and now contributes. Reporting it while it still
    catches up would depend on timing, since a plan may list a catcher that is about to die."""
    for member in plan.contributors:
        if member in fetching:
            yield f"{member[0]}.{member[1]} is back with the state of step {fetching.pop(member)}"


def _outcome(plan: Plan, head: Head) -> str:
    assert head.closed is not None, "asked for rounds that are over"
    work = ", ".join(
        f"{replica}.{life} {' '.join(f'{stream}:{start}+{count}' for stream, start, count in ranges)}"
        for (replica, life), ranges in zip(plan.contributors, plan.ranges, strict=True)
    )
    text = f"step {plan.base_step} {head.closed.outcome}: {work}"
    if head.closed.outcome != "committed":
        return text
    ledger = "" if head.plan is None else " ".join(map(str, head.plan.base_ledger))
    return f"{text}; divisor {plan.divisor}, rate {plan.lr_factor:.6g}; ledger {ledger}"
