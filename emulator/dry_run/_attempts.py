"""Repeats a dry run until the script runs at all the ranks that it needs, on one host or on several."""

import dataclasses
import shutil
import time
from abc import ABC, abstractmethod
from typing import Final

from faultinject import Schedule, dump
from faultinject.journals.run_log import FAULTS
from ftruntime.launch.rules.outcome import STEPS_LOST
from ftruntime.observe import echo
from ftruntime.protocol.errors import ConfigError

from ._load import FOLDER as LOAD
from .faults import SCHEDULE
from .placeholder_ranks import CHECKPOINTS
from .report import Unfold, read_reports, take_reports
from .settings import MAX_PROCESSES, SCRATCH, DryRunSettings, unfolded
from .step_time import take_recordings

MAX_STARTS: Final = 4
JOB_STATE: Final = (
    "journals",
    "checkpoints",
    "lives",
    "store",
    "errors",
    "hosts",
    CHECKPOINTS,
    LOAD,
    SCRATCH,
)


class Attempts(ABC):
    """Runs a script on mock GPUs. If the script communicates with a rank that does not run it, the job starts
    again with the script at that rank. ``dry_run`` holds the settings of the current attempt."""

    max_processes: float = MAX_PROCESSES

    def __init__(self, dry_run: DryRunSettings) -> None:
        self.dry_run = dataclasses.replace(dry_run, started_s=time.monotonic())

    def run(self) -> int:
        """Make the attempts, and return the last exit status. Raises ConfigError or BuildError."""
        for starts_left in reversed(range(MAX_STARTS)):
            status = self._attempt(self.dry_run)
            requests = [r for r in read_reports(self.dry_run.folder) if isinstance(r, Unfold)]
            if not requests:
                break
            self._unfold([request.ranks for request in requests], starts_left)
        return 1 if status == STEPS_LOST else status  # a dry run's own 3 means "not tested"

    @abstractmethod
    def _attempt(self, dry_run: DryRunSettings) -> int:
        """Run the job once, and return its exit status."""

    @abstractmethod
    def _prepare(self, new: DryRunSettings) -> DryRunSettings:
        """Get ready for an attempt with more processes, and return its settings. Raises ConfigError."""

    def _unfold(self, groups: list[list[int]], starts_left: int) -> None:
        old = self.dry_run
        ranks = set[int]().union(*groups)
        new = dataclasses.replace(unfolded(old, groups), started_s=time.monotonic())
        if new.processes > self.max_processes or not starts_left:
            raise ConfigError(
                f"the program needs the folded rank {max(ranks - {*old.real_ranks})}: name the peers of "
                "send and recv and the roots of broadcast and scatter with --unfold, for at most "
                f"{MAX_PROCESSES} processes on a host, or run fewer ranks"
            )
        self.dry_run = self._prepare(new)
        if new.faults:
            dump(Schedule(job=new.shape, faults=new.faults), new.folder / SCHEDULE)
        options = " ".join(f"--unfold {rank}" for rank in new.real_ranks[1:])
        echo(f"dry run: starting again with the ranks that the program needs, as with {options}")
        for name in JOB_STATE:
            shutil.rmtree(old.folder / name, ignore_errors=True)
        (old.folder / FAULTS).unlink(missing_ok=True)
        take_recordings(old.folder)
        take_reports(old.folder)  # last, since the nodes of other hosts wait for this
