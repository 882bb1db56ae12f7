"""Derives a job's status from the store's content and the reports of leaders and launchers."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable
from typing import Any

from ftruntime.protocol.head import Head, Status
from ftruntime.protocol.ids import MemberId, Replica
from ftruntime.protocol.plan import Catcher
from ftruntime.protocol.store import View

from .report import Failure, Report, short
from .stalls import PHASES

SHOWN = 8  # failures
SAME_S = 10.0  # reports of one failure come within this time
FRESH_S = 90.0  # a leader that waits repeats its report sooner
UP, CATCHING_UP, WAITING, DOWN, ABSENT = "up", "catching up", "waiting", "down", "absent"


def status(view: View, reports: Iterable[Report]) -> dict[str, Any]:
    """Plain values, for JSON and for a table. A store without a head has an empty job."""
    found = {report.key: report for report in reports}
    failures = _failures(found.values())
    head = view.head
    leaders = [report for report in found.values() if report.source == "leader"]
    newest = max(leaders, key=lambda report: (report.step, report.time), default=None)
    common: dict[str, Any] = {
        "step_seconds": 0.0 if newest is None else newest.step_seconds,
        "lost_seconds": dict.fromkeys(PHASES, 0.0) if newest is None else newest.lost,
        "failures": failures,
        "waits": [_wait(report) for report in found.values() if report.waiting and _current(view, report)],
    }
    if head is None:
        return {
            "step": 0,
            "lineage": "",
            "round": 0,
            "status": "empty",
            "reason": "",
            "replicas": [],
            **common,
        }
    return {
        "step": head.end.step,
        "lineage": head.end.lineage,
        "round": head.round,
        "status": "stalled" if _stalled(head, view, found.values()) else head.status.name.lower(),
        "reason": head.plan.reason,
        "replicas": [
            _replica(head, view, replica, found.get(("leader", replica)), _cause(failures, replica))
            for replica in range(len(head.incarnations))
        ],
        **common,
    }


def _current(view: View, report: Report) -> bool:
    """False for a stale report of a leader whose incarnation has ended."""
    if report.source != "leader":
        return True
    if report.incarnation:
        return MemberId(report.replica, report.incarnation) in view.leased
    return time.time() - report.time < FRESH_S


def _wait(report: Report) -> str:
    return report.waiting if report.source == "store" else f"replica {report.replica} {report.waiting}"


def _stalled(head: Head, view: View, reports: Collection[Report]) -> bool:
    """The store refuses writes, or every replica that has a lease is waiting."""
    if head.status is not Status.RUNNING or head.finished:
        return False
    waiting = {MemberId(r.replica, r.incarnation) for r in reports if r.source == "leader" and r.waiting}
    return any(report.source == "store" for report in reports) or waiting >= set(view.leased)


def _replica(head: Head, view: View, replica: Replica, report: Report | None, cause: str) -> dict[str, Any]:
    member = MemberId(replica, head.incarnations[replica][0])
    record = next((record for record in view.records if record.member == member), None)
    catcher = head.plan.catcher(member)
    state = _state(head, view, member, catcher)
    own = report if report is not None and report.incarnation == member.incarnation else None
    held = head.plan.base.step if state == UP else 0 if record is None else record.held.step
    slow = "" if own is None or state == DOWN else own.slow
    missing = record.layout.missing if record and record.layout and state != DOWN else ()
    shrunk = short(f"shrunk: no GPU at position {', '.join(map(str, missing))}") if missing else ""
    shrunk += "; it grows when min_replicas train without it" if record and record.growing else ""
    fetched = catcher is not None and catcher.fetch is not None
    return {
        "replica": replica,
        "incarnation": member.incarnation,
        "state": state,
        "phase": own.phase if own is not None and state not in (DOWN, ABSENT) else "",
        "step": held,
        "behind": max(0, head.end.step - held),
        "fetching_step": catcher.fetch.step if fetched and catcher is not None and catcher.fetch else None,
        "donors": [donor.replica for donor in catcher.donors] if catcher is not None else [],
        "staged": 0 if own is None else own.staged,
        "ranges": 0 if own is None else own.ranges,
        **({"missing": list(missing)} if missing else {}),
        "cause": slow or (cause if state in (DOWN, CATCHING_UP, WAITING) else shrunk),
    }


def _cause(failures: list[dict[str, Any]], replica: Replica) -> str:
    """The replica's latest failure cause. A launcher's report of about that time is preferred to a peer's."""
    own = [failure for failure in failures if failure["culprit"] == replica]
    recent = [failure for failure in own if failure["time"] > own[0]["time"] - SAME_S]
    first = [failure for failure in recent if "launcher" in failure["seen_by"]] or recent
    return str(first[0]["cause"]) if first else ""


def _state(head: Head, view: View, member: MemberId, catcher: Catcher | None) -> str:
    if member.incarnation == 0:
        return ABSENT
    if member not in view.leased:
        return DOWN
    if member in head.plan.contributors:
        return UP
    return CATCHING_UP if catcher is not None else WAITING


def _failures(reports: Iterable[Report]) -> list[dict[str, Any]]:
    """The latest failures, newest first. Those with equal culprit and cause are merged."""
    seen: dict[tuple[Replica, str], dict[str, Any]] = {}
    every: list[tuple[Failure, Report]] = [(f, report) for report in reports for f in report.failures]
    for failure, report in sorted(every, key=lambda pair: pair[0].time):
        key = (failure.culprit, failure.cause)
        who = "launcher" if report.source == "launcher" else f"replica {report.replica}"
        known = seen.pop(key, None)
        by = [who] if known is None else sorted({*known["seen_by"], who})
        seen[key] = {
            "time": failure.time,
            "round": failure.round,
            "culprit": failure.culprit,
            "cause": failure.cause,
            "seen_by": by,
        }
    return sorted(seen.values(), key=lambda f: -f["time"])[:SHOWN]
