"""Finds a job's status from its store or, if that does not answer, from the files in the run's folder."""

import contextlib
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

import msgspec

from ftruntime.checkpoints.catalogue import RECORDED
from ftruntime.health.failure_causes import FailureCause, JobFailure
from ftruntime.observe import Report
from ftruntime.observe.disk import full_disk
from ftruntime.observe.report import JOB, STOPPED
from ftruntime.observe.status import ABSENT, DOWN, UP, goodput, status
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.record import Stance
from ftruntime.protocol.store import View
from ftruntime.stores import DamagedLog, at_rest
from ftruntime.stores.claim import is_claimed
from ftruntime.stores.durable import LOG
from ftruntime.stores.query import CONNECT, Connect, Unreachable, connect, look

from .history import Ending, History, read_history
from .lost_time import read_totals
from .nodes.host_records import HostRecords

DEAD: Final = "dead"
SILENT_S: Final = 30.0  # a job whose leaders all report nothing for this long, plus three steps, is stalled


class RunStatus:
    """The status of the job that ``where`` names: the folder of a run, or a store. Raises ConfigError."""

    def __init__(self, where: str, job: str) -> None:
        self._where = where
        self.folder = Path(where) if Path(where).is_dir() else None
        self._has_log = self.folder is not None and (self.folder / "store" / LOG).exists()
        self.job = job
        self._connection()

    def read(self) -> dict[str, Any]:
        """Return the job's current status. If the store does not answer, read the run's files instead and add
        the key "problem". Raises Unreachable if there are no such files."""
        history = None if self.folder is None else read_history(self.folder / "lives")
        try:
            at = self._connection()
            if at is None:
                raise Unreachable(f"{self.folder}/{CONNECT} cannot be read, so the store was not asked")
            found = look(at)
        except Unreachable as error:
            found = self._from_files(error, history)
        if history and history.ending and self._is_ended_by(history.ending, found):
            _show_ending(history.ending, found)
        elif found.get("finished") and found["status"] in ("running", "ended", DEAD):
            found["status"] = _how_it_finished(found)
        _notice_silence(found)
        if self.folder is not None:
            self._add_from_folder(self.folder, found)
        return found

    def _is_ended_by(self, ending: Ending, found: dict[str, Any]) -> bool:
        """Whether the launcher's record is the last word. An external store outlives the launcher, and ranks
        on nodes or another launcher may train on with it."""
        if found["status"] == DEAD:  # the store and the launcher are gone
            return True
        if ending.state in ("running", "stopping"):  # unless it holds the folder, the launcher was killed
            # Its own store has answered, so it lives, even if this host cannot see its lock.
            states = set() if self._has_log else {replica["state"] for replica in found["replicas"]}
            is_final = bool(states) and states <= {DOWN, ABSENT}
        else:
            is_final = found["step"] <= ending.step
        return is_final and self.folder is not None and not is_claimed(self.folder)

    def _connection(self) -> Connect | None:
        """Read the store's address each time, because a job that is launched again gets another port."""
        try:
            at = connect(self._where, self.job)
        except ConfigError:
            if self._has_log:
                return None
            raise
        self.job = at.job
        return at

    def _from_files(self, error: Unreachable, history: History | None) -> dict[str, Any]:
        if self.folder is None or not (self.folder / "store" / LOG).exists():
            raise error
        try:
            view, reports, written, served = at_rest.remains(self.folder / "store")
        except (OSError, DamagedLog) as unreadable:
            raise Unreachable(f"{error}; and its log cannot be read: {unreadable}") from None
        reports = _with_history(reports, history)
        found: dict[str, Any] = {"job": self.job, "problem": str(error), "heard": written}
        if served:
            return found | status(view, reports)
        if is_claimed(self.folder):  # by the launcher, which starts the store again
            return found | status(view, reports) | {"status": "stalled"}
        found |= status(msgspec.structs.replace(view, leased=()), reports)
        _show_as_over(found, DEAD if history and history.ending else _how_it_ended(view, reports))
        return found

    @staticmethod
    def _add_from_folder(folder: Path, found: dict[str, Any]) -> None:
        """Add to ``found`` what the run's folder shows: whether its disk is full, the hosts' records, and the
        time of the newest checkpoint if no live leader has reported it."""
        found["disk"] = "" if found["status"] in ("running", "ended") else full_disk(folder)
        records = sorted(HostRecords(folder).all.items(), key=lambda item: -item[1].failed_at)
        found["hosts"] = [{"host": host, **msgspec.structs.asdict(record)} for host, record in records]
        is_untimed = not found.get("plain") and ("problem" in found or "goodput" not in found)
        if is_untimed and (totals := read_totals(folder / "lives")):
            found |= goodput(totals.useful_s, totals.lost)
        saved = found.get("saved")
        if saved is not None and saved["time"] is None:
            with contextlib.suppress(OSError):
                for marker in (folder / "checkpoints").glob(f"*/{saved['name']}/{RECORDED}"):
                    recorded_at = marker.stat().st_mtime
                    saved.update(time=recorded_at, age_seconds=max(0.0, time.time() - recorded_at))


def _with_history(reports: Iterable[Report], history: History | None) -> tuple[Report, ...]:
    """Add the launcher's stored history to ``reports``, whose store may have ended before it heard of all."""
    by_key = {report.key: report for report in reports}
    if history is not None:
        job = by_key.get((JOB, -1)) or Report(JOB, -1, 0, 0.0, "")
        saved = (save.name, save.time) if (save := history.newest_save) else None
        by_key[job.key] = msgspec.structs.replace(
            job, saved=saved, records=history.failures, counts=history.counts
        )
    return tuple(by_key.values())


def _notice_silence(found: dict[str, Any]) -> None:
    """Mark the job as stalled if no replica has reported lately: frozen or cut-off ones cannot say so."""
    if found["status"] == "running" and not found["paused"]:
        silent_s = found["silent_seconds"]
        if silent_s > SILENT_S + 3 * found["step_seconds"]:
            found["status"] = "stalled"
            found["waits"].append(f"no replica has reported for {silent_s:.0f} s")


def _show_as_over(found: dict[str, Any], state: str) -> None:
    found |= {"status": state, "waits": [], "spares": None}
    for replica in found["replicas"] if found.get("plain") else ():
        replica["state"] = DOWN


def _show_ending(ending: Ending, found: dict[str, Any]) -> None:
    """Give ``found`` the state and the reason that its launcher has recorded."""
    if ending.state == "stopping":  # a scheduler has killed the launcher while the ranks saved
        saved = found.get("saved") or {"step": 0}
        state = "stopped" if found.get("plain") or saved["step"] >= found["step"] else DEAD
        reason = f"{ending.reason}, and was then killed"
    else:
        state, reason = ending.state if ending.state in ("ended", "stopped") else DEAD, ending.reason
    _show_as_over(found, state)
    if reason:
        found["ending"] = reason


def _how_it_finished(found: dict[str, Any]) -> str:
    """Classify a job that has trained its last step, if no launcher has recorded how it ended."""
    if found["stops_after"] is not None:
        return "stopped"
    replicas = found["replicas"]
    has_failed = any(one.get("given_up") for one in replicas) and all(one["state"] != UP for one in replicas)
    return DEAD if has_failed else "ended"


def _how_it_ended(view: View, reports: Iterable[Report]) -> str:
    """Classify a job whose launcher, of release 0.10 or earlier, has not recorded how it ended: "stopped" if
    it saved its state on a signal, "ended" if all its replicas exited successfully, and otherwise "dead"."""
    failures = next((report.records for report in reports if report.source == JOB), ())
    if _has_saved_on_notice(view, failures[-1] if failures else None):
        return "stopped"
    if any(report.phase == STOPPED for report in reports):
        return "stopped"
    lives = {report.phase for report in reports if report.source == "launcher"}
    return "ended" if lives == {"done"} else DEAD


def _has_saved_on_notice(view: View, last: JobFailure | None) -> bool:
    """Whether the job has saved its newest step and left on a signal from outside. ``last`` is its newest
    failure."""
    head = view.head
    if head is None or not head.stored(head.end.lineage):
        return False
    # A launcher that cannot go on without a replica gives notice to the others itself.
    if last is not None and last.outcome == "given_up":
        is_started_again = head.latest(last.replica) > last.restart + 1
        if last.step >= head.end.step and not is_started_again:
            return False
    # The launcher writes a leaving record for every absent replica, whatever has ended it.
    is_preempted = last is not None and last.code == FailureCause.PREEMPTED
    own = (one for one in view.records if is_preempted or one.stance is not Stance.GONE)
    return any(one.leaving and head.current(one.member) for one in own)
