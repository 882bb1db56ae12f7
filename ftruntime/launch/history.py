"""Keeps a job's failures and the times of its saves over all of its launches (launch/README.md)."""

import contextlib
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from ftruntime.checkpoints.catalogue import RECORDED, folder_of
from ftruntime.checkpoints.deadline import within
from ftruntime.checkpoints.inventory import checkpoints_of
from ftruntime.checkpoints.notes import read_note, write_note
from ftruntime.checkpoints.stalled_disk import RUN_FOLDER, WAIT_S
from ftruntime.health.failure_causes import WHOLE_JOB, FailureCause, JobFailure
from ftruntime.observe import say
from ftruntime.observe.report import FAILURES, host_name
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import Replica, Step

from ..control.step_ledgers import StepLedgers, read_ledgers

FILE: Final = "history.json"
MAX_FAILURES: Final = 256  # older ones are only counted
MAX_NAMED: Final = 8  # ranks, and hosts, of one failure
MAX_REASON_BYTES: Final = 1500


class Save(msgspec.Struct, frozen=True):
    """A checkpoint, with the Unix time at which it became valid."""

    step: Step
    name: str
    time: float


class Ending(msgspec.Struct, frozen=True):
    """How a launch has ended, with the job at ``step``. ``reason`` is for people.

    A launcher that is killed leaves the state "running", or "stopping" if it had been asked to stop.
    """

    state: Literal["running", "stopping", "ended", "stopped", "failed"]
    reason: str = ""
    step: Step = 0


class History(msgspec.Struct, frozen=True):
    """What a job has been through since the Unix time at which it ``began``.

    counts:    of all failures, by their code
    saves:     the checkpoints that the job can return to, the oldest first
    base:      the checkpoint from which a launcher without a store has continued the job
    launcher:  the host of the launcher, until that ends or has recorded why it will
    ending:    of the latest launch; releases up to 0.10 record none, and drop that of an earlier launch
    stop:      the step after which an operator has told the job to stop, until it has; or else 0
    lost_stop: such a step that the store of this launcher has yet to learn
    """

    began: float
    failures: tuple[JobFailure, ...] = ()
    counts: dict[str, int] = {}
    saves: tuple[Save, ...] = ()
    base: Save | None = None
    launcher: str = ""
    launches: int = 0
    ending: Ending | None = None
    stop: Step = 0
    lost_stop: Step = 0

    @property
    def newest_save(self) -> Save | None:
        return self.saves[-1] if self.saves else self.base


def read_history(folder: Path) -> History | None:
    try:
        return read_note(folder / FILE, History)
    except (OSError, ConfigError) as error:
        say(f"the job's earlier failures are not shown: {error}")
        return None


def _shortened(reason: str) -> str:
    return reason.encode(errors="replace")[:MAX_REASON_BYTES].decode(errors="ignore")


class HistoryKeeper:
    """Continues the history in ``folder``, and passes each new failure to ``emit``. ``current`` is replaced
    and never changed, so any thread may read it."""

    def __init__(self, folder: Path, emit: Callable[[JobFailure], object]) -> None:
        self._file = folder / FILE
        self._emit = emit
        self._stored = read_history(folder)
        self.current = self._stored or History(time.time())
        self._has_seen_head = False
        self.ledgers = StepLedgers()
        with contextlib.suppress(OSError, ConfigError):  # ``fthsdp tell skip`` says which steps it lacks
            self.ledgers = read_ledgers(folder)

    def begin_launch(self, last_seen: float, step: Step) -> None:
        """Record the loss of the previous launcher, if it has not ended in order. It was ``last_seen`` at
        that Unix time, and the job was then at ``step``."""
        if host := self.current.launcher:
            reason = f"the launcher on {host} was killed, lost or replaced"
            at = max([last_seen, *(failure.time for failure in self.current.failures)])
            code = FailureCause.LOST_LAUNCHER
            self.add(JobFailure(at, WHOLE_JOB, code, reason, "restarted", step=step, hosts=(host,)))
        self.current = replace(self.current, launcher=host_name(), launches=self.current.launches + 1)
        self.note_ending(Ending("running"))
        self.store()

    def note_ending(self, ending: Ending) -> None:
        """Replace the record of how this launch ends. ``store`` and ``end_launch`` write it."""
        self.current = replace(self.current, ending=replace(ending, reason=_shortened(ending.reason)))

    def end_launch(self) -> None:
        self.current = replace(self.current, launcher="")
        self.store()

    def add(self, failure: JobFailure) -> None:
        """Record ``failure``. Only ``store`` writes it, so that a restart does not wait for the disk."""
        reason = _shortened(failure.reason)
        ranks, hosts, code = failure.ranks[:MAX_NAMED], failure.hosts[:MAX_NAMED], str(failure.code)
        failure = replace(failure, code=code, reason=reason, ranks=ranks, hosts=hosts)
        counts = self.current.counts | {code: self.current.counts.get(code, 0) + 1}
        failures = (*self.current.failures, failure)[-MAX_FAILURES:]
        self.current = replace(self.current, failures=failures, counts=counts)
        self._emit(failure)

    def latest(self, replica: Replica) -> tuple[JobFailure, ...]:
        return tuple(deque((one for one in self.current.failures if one.replica == replica), FAILURES))

    def see(self, head: Head) -> None:
        """Note the ledger of ``head``, and the time of each checkpoint that is new in it."""
        self.ledgers.see(head)
        history = self.current
        known = {save.name: save for save in history.saves}
        if not self._has_seen_head and any(one.name not in known for one in head.checkpoints):
            with contextlib.suppress(OSError, ConfigError):
                known = within(WAIT_S, partial(self._stored_saves, head))
        self._has_seen_head = True
        saves = tuple(
            known.get(one.name) or Save(one.step, one.name, time.time()) for one in head.checkpoints
        )
        # A run with other settings begins from a checkpoint that its own head does not list.
        earlier = filter(None, (history.base, *history.saves))
        base = next((save for save in earlier if save.step == head.chain[0].step), None)
        stop = head.until if head.steering.goal is not None and not head.finished else 0
        is_lost = not (stop or head.finished or 0 < head.goal <= history.lost_stop)
        seen = replace(history, saves=saves, base=base, stop=stop, lost_stop=history.lost_stop * is_lost)
        if seen != history:
            self.current = seen

    def _stored_saves(self, head: Head) -> dict[str, Save]:
        """Read the times of checkpoints that no launcher has noted."""
        run = folder_of(checkpoints_of(self._file.parent.parent), head.chain[0].lineage)
        return {
            one.name: Save(one.step, one.name, (run / one.name / RECORDED).stat().st_mtime)
            for one in head.checkpoints
        }

    def store(self) -> None:
        """Write what has changed. If the disk is full or stalls, a later call does."""
        if self.current is not self._stored:
            with contextlib.suppress(OSError):
                RUN_FOLDER.unless_stalled(partial(write_note, self._file, self.current))
                self._stored = self.current
