"""Lets a launcher with an empty disk continue the history of its job (launch/README.md).

A launcher with ``--checkpoints`` copies its failures, its account of time, its ledgers, its excluded hosts
and an order to stop to ``PLACE/history-JOB_ID.json``. Its successor begins with that copy, and deletes what
earlier launches have left. No trained value depends on any of this, so errors only warn, and nothing waits
for long.
"""

import contextlib
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import asdict, replace

from ftruntime.checkpoints._earlier_runs import EarlierRuns
from ftruntime.checkpoints._kept import keep_file
from ftruntime.checkpoints.catalogue import RECORDED, BadCheckpoint, folder_of
from ftruntime.checkpoints.deadline import JOIN_S, request
from ftruntime.checkpoints.inventory import read_launch
from ftruntime.checkpoints.jobs import other_ids
from ftruntime.checkpoints.notes import read_note, write_note
from ftruntime.checkpoints.object_path import location
from ftruntime.checkpoints.runs import INITIAL, origin_of
from ftruntime.observe import say
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Head
from ftruntime.resume.alive import Sign
from ftruntime.resume.experiment import slurm_attempt

from ..control import step_ledgers
from ..control.step_ledgers import StepLedgers, read_ledgers
from . import lost_time
from .history import FILE as HISTORY_FILE
from .history import History, HistoryKeeper, Save, read_history
from .lost_time import Totals, read_totals
from .nodes.host_records import HostRecord, HostRecords

UPLOAD_S: Final = 30.0  # between two copies, unless there is a failure or a save
LEDGERS_S: Final = 2.0  # between two writes of the ledgers to the launcher's own folder
STORAGE_ERRORS: Final = (OSError, BadCheckpoint, ConfigError)


class Handover(msgspec.Struct, frozen=True):
    """Holds what a launcher leaves to one that lacks its folder."""

    history: History
    totals: Totals | None
    ledgers: StepLedgers
    excluded: dict[str, HostRecord] = {}


class Continuity:
    """Links the job in ``folder`` to its earlier launches, which have used ``place``. Make it once the first
    checkpoint ``begin_with`` is chosen, and before the ``Launcher``, which reads the files that it writes.
    It shows later launches that this one lives, unless it ``has_term``, which those end (``terms.py``)."""

    def __init__(self, folder: Path, place: Path, begin_with: str, has_term: bool = False) -> None:
        launch = read_launch(folder)
        self._lives = folder / "lives"
        self._place = place
        self._job_id = launch.job_id
        self._outlives_folder = bool(launch.checkpoints)
        self._earlier_ids: list[str] = []
        self._is_rotated = False
        self._rotated_for: object = None
        self._noted: Head | None = None
        self._uploaded: History | None = None
        self._upload_at_s = self._ledgers_at_s = 0.0
        self._uploads = _Worker(f"the job's history cannot be copied to {place}")
        self._writes = _Worker(f"the samples of the job's steps cannot be noted in {self._lives}")
        self._deletions = _Worker("the checkpoints of earlier launches cannot be deleted")
        self.sign = Sign(place, self._job_id, slurm_attempt())
        with contextlib.suppress(OSError):  # the ranks report such a storage
            if not has_term:
                request(self.sign.hold)
        try:
            # Only now: a launcher that is replaced later must not take its successor for an earlier one.
            if self._outlives_folder:
                self._earlier_ids = request(partial(other_ids, place, self._job_id))
            if not (self._lives / lost_time.FILE).exists():
                self._adopt(request(partial(self._inherited, begin_with)))
        except STORAGE_ERRORS as error:
            say(f"the failures and the goodput of earlier launches are not counted: {error}")
        self._earlier_runs = EarlierRuns(self._earlier_ids)

    def _file(self, job_id: str) -> Path:
        return self._place / f"history-{job_id}.json"

    def _inherited(self, begin_with: str) -> Handover:
        """Return the history of the job's latest launch, as it continues from ``begin_with``."""
        found = [Handover(History(time.time()), None, StepLedgers())]
        for aside in self._lives.parent.glob(f"lost-store-*/{self._lives.name}"):
            if history := read_history(aside):
                found.append(Handover(history, read_totals(aside), read_ledgers(aside)))
        found += filter(None, (read_note(self._file(job_id), Handover) for job_id in self._earlier_ids))
        latest = max(found, key=lambda handover: handover.history.launches)
        base = self._base(location(begin_with), latest.history) if begin_with else None
        step = base.step if base else 0
        ledgers = latest.ledgers
        if base and keep_file(location(begin_with)).exists():  # it may lie on a history that was given up
            is_on_history = ledgers.after.get(step) == origin_of(location(begin_with)).ledger
            ledgers = ledgers if is_on_history else StepLedgers()
        totals = latest.totals and latest.totals.extended_to(step)
        stop = latest.history.stop or latest.history.lost_stop
        history = replace(latest.history, saves=(), base=base, stop=0, lost_stop=stop * (stop > step))
        return Handover(history, totals, ledgers, latest.excluded)

    def _base(self, checkpoint: Path, history: History) -> Save:
        for save in filter(None, (*history.saves, history.base)):
            if save.name == checkpoint.name != INITIAL:
                return save
        saved_at = time.time()  # a branch from an old checkpoint has no unsaved work
        if self._earlier_ids and checkpoint.name != INITIAL:
            saved_at = (checkpoint / RECORDED).stat().st_mtime
        return Save(origin_of(checkpoint).step, checkpoint.name, saved_at)

    def _adopt(self, handover: Handover) -> None:
        if handover.history.launches or handover.history.base:
            write_note(self._lives / HISTORY_FILE, handover.history)
            write_note(self._lives / step_ledgers.FILE, handover.ledgers)
        hosts = HostRecords(self._lives.parent)
        for host in handover.excluded.keys() - hosts.all.keys():
            hosts.write(host, **asdict(handover.excluded[host]))
        if handover.totals is not None:
            write_note(self._lives / lost_time.FILE, handover.totals)

    def update(self, head: Head | None, keeper: HistoryKeeper, totals: Totals, is_last: bool = False) -> None:
        """Begin the uploads and deletions that are due. Call it about once a second."""
        if not self._outlives_folder:
            return
        now_s = time.monotonic()
        if head is not self._noted and (is_last or now_s >= self._ledgers_at_s):
            self._ledgers_at_s, self._noted = now_s + LEDGERS_S, head
            self._writes.do(partial(write_note, self._lives / step_ledgers.FILE, keeper.ledgers.copy()))
        if is_last or now_s >= self._upload_at_s or keeper.current is not self._uploaded:
            self._upload_at_s, self._uploaded = now_s + UPLOAD_S, keeper.current
            self._uploads.do(partial(self._upload, Handover(keeper.current, totals, keeper.ledgers.copy())))
        if head is None or not self._earlier_ids or self._is_rotated:
            return
        # Not before the first commit: until then ranks may read the checkpoint from which the run begins.
        # A pass that finds no initial state yet is repeated after 2, 4, 8 and so on steps.
        steps = head.end.step - head.chain[0].step
        occasion = head.checkpoints or steps.bit_length()
        if steps and occasion != self._rotated_for:
            self._rotated_for = occasion
            self._deletions.do(partial(self._rotate, head))

    def _upload(self, handover: Handover) -> None:
        # Writing would create the folder, and so hide that its volume is not mounted.
        if (self._place / f"job-{self._job_id}.json").exists():
            hosts = HostRecords(self._lives.parent).all
            excluded = {host: record for host, record in hosts.items() if record.excluded_by}
            write_note(self._file(self._job_id), replace(handover, excluded=excluded))

    def _rotate(self, head: Head) -> None:
        """Delete obsolete checkpoints, and then the notes that every later start would read for nothing."""
        run = folder_of(self._place, head.chain[0].lineage)
        is_done = self._earlier_runs.rotate(run, [checkpoint.name for checkpoint in head.checkpoints])
        if self._file(self._job_id).exists():
            with_runs = {one.job_id for one in self._earlier_runs.runs.values()}
            for job_id in self._earlier_ids:
                self._file(job_id).unlink(missing_ok=True)
                if job_id not in with_runs:
                    (self._place / f"job-{job_id}.json").unlink(missing_ok=True)
            self._is_rotated = is_done

    def close(self) -> None:
        """Give the last ``update`` a few seconds. The next launcher deletes what this one could not."""
        deadline_s = time.monotonic() + JOIN_S
        for worker in (self._uploads, self._writes, self._deletions):
            worker.wait(max(0.0, deadline_s - time.monotonic()))
        self.sign.close()


class _Worker:
    """Runs tasks on a thread that exists while there are any. A new task replaces one that still waits. The
    first error is printed after ``problem``."""

    def __init__(self, problem: str) -> None:
        self._problem = problem
        self._has_warned = False
        self._lock = threading.Lock()
        self._task: Callable[[], object] | None = None
        self._thread: threading.Thread | None = None

    def do(self, task: Callable[[], object]) -> None:
        with self._lock:
            self._task = task
            if self._thread is None:
                self._thread = threading.Thread(target=self._work, name="ft-continuity", daemon=True)
                self._thread.start()

    def wait(self, seconds: float) -> None:
        if (thread := self._thread) is not None:
            thread.join(seconds)

    def _take(self) -> Callable[[], object] | None:
        with self._lock:
            task, self._task = self._task, None
            if task is None:
                self._thread = None
            return task

    def _work(self) -> None:
        while task := self._take():
            try:
                task()
            except STORAGE_ERRORS as error:
                if not self._has_warned:
                    say(f"{self._problem}: {error}")
                self._has_warned = True
