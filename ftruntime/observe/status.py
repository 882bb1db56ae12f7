"""Derives a job's status from the store's content and the reports of leaders and launchers."""

import math
import time
from collections.abc import Collection, Iterable
from typing import Any

from ftruntime.protocol.batch import sample_count
from ftruntime.protocol.description import compared, some
from ftruntime.protocol.head import Head, Status
from ftruntime.protocol.ids import MemberId, Replica
from ftruntime.protocol.record import Record
from ftruntime.protocol.skips import ahead
from ftruntime.protocol.store import View

from ._global_batch import global_batch
from .failure_rows import failure_rows
from .report import HUNG, JOB, PLAIN, STOPPED, Report, short
from .stalls import PHASES

SHOWN = 8  # failures
FRESH_S = 90.0  # a leader that waits repeats its report sooner
CRASH_LOOP = "crash loop"
UP, CATCHING_UP, WAITING, DOWN, ABSENT = "up", "catching up", "waiting", "down", "absent"


def status(view: View, reports: Iterable[Report]) -> dict[str, Any]:
    """Return the job's status as a JSON-compatible dict. A store without a head is shown as an empty job."""
    found = {report.key: report for report in reports}
    failures = failure_rows(found.values())
    head = view.head
    leaders = [report for report in found.values() if report.source == "leader"]
    newest = max(leaders, key=lambda report: (report.round, report.time), default=None)
    spares = found.get(("spares", -1))
    common: dict[str, Any] = {
        "step_seconds": 0.0 if newest is None else newest.step_seconds,
        "all_reduce_share": _all_reduce_share([one for one in leaders if _current(view, one)] or leaders),
        "lost_seconds": dict.fromkeys(PHASES, 0.0) if newest is None else newest.lost,
        "failures": _shown(failures),
        "waits": [_wait(report) for report in found.values() if report.waiting and _current(view, report)],
        "update": _update(leaders),
        "spares": None if spares is None else {"hosts": list(spares.hosts), "count": spares.host_count},
        "reported": max((report.time for report in leaders), default=None),
        "silent_seconds": min((r.age_s for r in leaders if r.age_s is not None), default=0.0),
    }
    if (job := found.get((JOB, -1))) is not None:
        common |= goodput(job.useful_s, job.lost) | {"highest_step": job.step, "failure_counts": job.counts}
        common |= {"status": CRASH_LOOP} if job.waiting and _current(view, job) else {}
    if head is None:
        empty = {"step": 0, "lineage": "", "round": 0, "status": "empty", "reason": "", "replicas": []}
        if job is not None and job.phase in (PLAIN, STOPPED) and (own := found.get(("launcher", 0))):
            del common["goodput"], common["elapsed_seconds"]  # only commits are timed
            return empty | _plain(job, own, failures) | common | {"lost_seconds": {}}
        return empty | common
    return {
        "step": head.end.step,
        "lineage": head.end.lineage,
        "round": head.round,
        "status": "stalled" if _stalled(head, view, found.values()) else head.status.name.lower(),
        "finished": head.finished,
        "reason": head.plan.reason if head.status is Status.RUNNING else "",
        "replicas": [
            _replica(head, view, replica, found.get(("leader", replica)), failures)
            | _placement(found.get(("launcher", replica)), found.get(("leader", replica)))
            | _restart(found.get(("launcher", replica)), head.latest(replica))
            for replica in range(len(head.incarnations))
        ],
        "paused": any(record.paused and record.member in view.leased for record in view.records),
        "global_batch": global_batch(
            sorted(view.records, key=lambda record: record.member not in view.leased)
        ),
        "mixed_versions": mixed_versions(head, view.records),
        **_checkpoints(head, view, [*leaders, *filter(None, [job])], failures),
        **_orders(head),
        **common,
    }


def _shown(failures: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the latest ``failures``. Warnings displace none of the launcher's latest records, and each
    replica keeps the one that explains its last restart."""
    records = [index for index, row in enumerate(failures) if "code" in row]
    latest = {failures[index]["culprit"]: index for index in reversed(records)}
    shown = {*range(SHOWN), *records[:SHOWN], *latest.values()}
    return [row for index, row in enumerate(failures) if index in shown]


def mixed_versions(head: Head, records: Iterable[Record]) -> str:
    """Return a warning if the replicas of the last step differ in their code or arguments, or else "".
    Admission compares only a few steps, so it cannot find an edit that acts later."""
    trained = set(head.end.contributors)
    scripts = sorted((r.member.replica, r.description) for r in records if r.member in trained)
    edits = {str(replica): compared(script, scripts[0][1]).edits for replica, script in scripts[1:]}
    others = [replica for replica, found in edits.items() if found]
    if not others:
        return ""
    return (
        f"replicas run different versions of the script, and their gradients are averaged: replica "
        f"{some(others)} differs from replica {scripts[0][0]} ({'; '.join(edits[others[0]])}). Stop the job "
        "and launch it again to run one version"
    )


def _plain(job: Report, launcher: Report, failures: list[dict[str, Any]]) -> dict[str, Any]:
    """Describe the job of a script without a Trainer, which only its launcher knows."""
    is_up = launcher.phase == "running"
    replica = {"replica": 0, "incarnation": 0, "state": UP if is_up else DOWN, "step": job.step, "phase": ""}
    replica |= {"cause": "" if is_up else _cause(failures, 0)} | _placement(launcher, None)
    replica |= _restart(launcher, 0)
    return {
        "plain": True,
        "paused": False,
        "step": job.step,
        "status": "running" if is_up else "stalled",
        "replicas": [replica],
    }


def goodput(useful_s: float, lost: dict[str, float]) -> dict[str, Any]:
    """Describe how a launched job has spent the time since its first start."""
    total_s = useful_s + sum(lost.values())
    return {"lost_seconds": lost, "elapsed_seconds": total_s, "goodput": useful_s / (total_s or 1)}


def _update(leaders: Iterable[Report]) -> dict[str, Any] | None:
    """Return the step, loss and gradient norm of the latest update. For JSON, NaN and infinity become
    None."""
    updates = [(report.round, report.update) for report in leaders if report.update is not None]
    if not updates:
        return None
    step, loss, norm = max(updates)[1]
    return {
        "step": step,
        "loss": loss if math.isfinite(loss) else None,
        "grad_norm": norm if math.isfinite(norm) else None,
    }


def _checkpoints(
    head: Head, view: View, reports: Collection[Report], failures: list[dict[str, Any]]
) -> dict[str, Any]:
    """Describe the listed checkpoints, the newest one's age, and any attempt that has failed since."""
    saved = None
    at = None
    # A run that continues an earlier one lists no checkpoint at first, but the launcher knows its base.
    step = head.chain[0].step
    name = next((r.saved[0] for r in reports if r.source == JOB and r.saved), "")
    if head.checkpoints:
        step, name = head.checkpoints[-1].step, head.checkpoints[-1].name
    if head.checkpoints or (step and name):
        at = min((r.saved[1] for r in reports if r.saved is not None and r.saved[0] == name), default=None)
        age_s = None if at is None else max(0.0, time.time() - at)
        saved = {"step": step, "name": name, "time": at, "age_seconds": age_s}
    unsaved = (row["cause"] for row in failures if row["kind"] == "unsaved" and row["time"] > (at or 0.0))
    live = (record for record in view.records if record.member in view.leased)
    return {
        "saved": saved,
        "checkpoints": [checkpoint.name for checkpoint in head.checkpoints],
        "unsaved": next(unsaved, ""),
        "unreadable": sorted({name for record in live for name in record.unreadable}),
    }


def _orders(head: Head) -> dict[str, Any]:
    """Describe the latest rollback, and the operator's pending commands to stop or to skip samples."""
    back = head.rollback
    return {
        "rollback": back and {"from_step": back.from_step, "to_step": back.to_step, "source": back.source},
        "stops_after": None if head.steering.goal is None else head.until,
        "samples_to_skip": sample_count(ahead(head.plan.base.ledger, head.steering.skips)),
    }


def _restart(launcher: Report | None, incarnation: int) -> dict[str, int]:
    """Number a replica's latest start as the launcher's log does. The head lacks one that has not joined."""
    if launcher is None or not launcher.incarnation:
        return {}
    return {"restart": max(launcher.incarnation, incarnation) - 1}


def _placement(launcher: Report | None, leader: Report | None) -> dict[str, Any]:
    """Describe a replica's hosts: those in the launcher's report if it has any, or else the leader's host."""
    source = launcher if launcher is not None and launcher.hosts else leader
    if source is None and launcher is None:
        return {}
    return {
        "hosts": [] if source is None else list(source.hosts),
        "host_count": 0 if source is None else source.host_count,
        "given_up": launcher is not None and launcher.phase == "away",
    }


def _all_reduce_share(leaders: list[Report]) -> float | None:
    """Return the share of a step that waits for the all-reduce at the slowest replica. The others also wait
    for that replica."""
    timed = (one for one in leaders if one.step_seconds)
    shares = [min(1.0, one.all_reduce_s / one.step_seconds) for one in timed if one.all_reduce_s is not None]
    return min(shares, default=None)


def _current(view: View, report: Report) -> bool:
    """Whether ``report`` is still valid. A leader's report is valid only until its incarnation ends."""
    if report.source not in ("leader", JOB):
        return True
    if report.incarnation:
        return MemberId(report.replica, report.incarnation) in view.leased
    age_s = time.time() - report.time if report.age_s is None else report.age_s
    return age_s < FRESH_S


def _wait(report: Report) -> str:
    is_of_job = report.source in ("store", "spares", JOB)
    return report.waiting if is_of_job else f"replica {report.replica} {report.waiting}"


def _stalled(head: Head, view: View, reports: Collection[Report]) -> bool:
    """Whether a running job is stuck: the store refuses writes, or every replica with a lease waits."""
    if head.status is not Status.RUNNING or head.finished:
        return False
    waiting = {MemberId(r.replica, r.incarnation) for r in reports if r.source == "leader" and r.waiting}
    return any(report.source == "store" for report in reports) or waiting >= set(view.leased)


def _replica(
    head: Head, view: View, replica: Replica, report: Report | None, failures: list[dict[str, Any]]
) -> dict[str, Any]:
    member = MemberId(replica, head.incarnations[replica][0])
    record = next((record for record in view.records if record.member == member), None)
    catcher = head.plan.catcher(member)
    state = replica_state(head, view, member)
    own = report if report is not None and report.incarnation == member.incarnation else None
    held = head.end.step if state == UP else 0 if record is None else record.held.step
    slow = "" if own is None or state == DOWN else own.slow
    if own is not None and state != DOWN and own.phase == HUNG:
        state, slow = HUNG, own.waiting
    if own is not None and state != DOWN and "gradient" in own.start:  # earlier lives explain nothing now
        failures = [row for row in failures if "launcher" not in row["seen_by"]]
    cause = _cause(failures, replica)
    missing = record.layout.missing if record and record.layout and state != DOWN else ()
    shrunk = short(f"shrunk: no GPU at position {', '.join(map(str, missing))}") if missing else ""
    shrunk += "; it grows when min_replicas train without it" if record and record.growing else ""
    return {
        "replica": replica,
        "incarnation": member.incarnation,
        "state": state,
        "phase": own.phase if own is not None and state not in (DOWN, ABSENT) else "",
        "step": held,
        "behind": max(0, head.end.step - held),
        "fetching_step": catcher.fetch.step if catcher is not None and catcher.fetch else None,
        "donors": [donor.replica for donor in catcher.donors] if catcher is not None else [],
        "staged": 0 if own is None else own.staged,
        "ranges": 0 if own is None else own.ranges,
        **({"start_seconds": own.start} if own is not None and own.start else {}),
        **({"missing": list(missing)} if missing else {}),
        "cause": slow or (cause if state in (DOWN, CATCHING_UP, WAITING) else shrunk),
    }


def _cause(failures: list[dict[str, Any]], replica: Replica) -> str:
    """Return the cause of the replica's latest failure, or else of its latest warning."""
    own = [row for row in failures if row["culprit"] == replica]
    return str(min(own, key=lambda row: row["kind"] != "failure")["cause"]) if own else ""


def replica_state(head: Head, view: View, member: MemberId) -> str:
    if member.incarnation == 0:
        return ABSENT
    if member not in view.leased:
        return DOWN
    if head.status is not Status.RUNNING:
        return WAITING
    if member in head.plan.contributors:
        return UP
    return CATCHING_UP if head.plan.catcher(member) is not None else WAITING
