"""Adds up the time that a launched job has lost since its first start, over all restarts and launches."""

from __future__ import annotations

import contextlib
import time
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from ftruntime.checkpoints.notes import read_note, write_note
from ftruntime.observe import say
from ftruntime.observe.stalls import StallClock
from ftruntime.observe.status_text import duration
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Head
from ftruntime.stalled_disk import RUN_FOLDER

FILE: Final = "lost-time.json"
NAMED_CAUSES: Final = 3


class Totals(msgspec.Struct, frozen=True):
    """A job's account up to the Unix time ``until``. ``steps`` of its present state took ``useful_s``."""

    until: float
    useful_s: float = 0.0
    steps: int = 0
    lost: dict[str, float] = {}


def read_totals(folder: Path) -> Totals | None:
    try:
        return read_note(folder / FILE, Totals)
    except (OSError, ConfigError) as error:
        say(f"the job's earlier lost time is not counted: {error}")
        return None


class LostTime:
    """Divides the time between commits as ``StallClock`` does, and adds the causes that no rank can see. The
    account is kept in ``folder``. Times are those of the launcher's loop."""

    def __init__(self, folder: Path, now: float) -> None:
        self._folder = folder
        earlier = read_totals(folder)
        self.stalls = StallClock()
        self._useful_s = 0.0
        self._steps = 0
        self._has_committed = False
        self._is_finished = False
        self._opened_s = now  # the open round
        self._first_step_s = 0.0  # counts as a part of the start until another step shows the usual time
        self.committed_s = now
        if earlier is not None:
            self._useful_s, self._steps = earlier.useful_s, earlier.steps
            self.stalls.lost |= earlier.lost
            self._lose("between launches", time.time() - earlier.until)

    def _lose(self, cause: str, seconds: float) -> None:
        if seconds > 0:
            self.stalls.lost[cause] = self.stalls.lost.get(cause, 0.0) + seconds

    def see(self, before: Head, head: Head, now: float) -> None:
        """Account for the commit, rollback or failed round that leads from ``before`` to ``head``."""
        self._is_finished = head.finished
        if head.rollback is not None and head.rollback != before.rollback and self._steps:
            undone = min(self._steps, head.rollback.from_step - head.rollback.to_step)
            seconds = self._useful_s * undone / self._steps
            self._lose("rollback", seconds)
            self._useful_s -= seconds
            self._steps -= undone
        if head.end.step <= before.end.step:
            if head.round != before.round:
                if set(before.plan.contributors) - set(head.plan.contributors):
                    self.stalls.fault(self.committed_s)  # a hang shows only now, but has held up this round
                self.stalls.close(now, before.round)
                self._opened_s = now
            return
        lost_before_s = sum(self.stalls.lost.values())
        self.stalls.commit(now, head.end.contributors)
        if not self._has_committed:
            self._lose("start", now - self.committed_s)
            self._first_step_s = now - self._opened_s
        elif self._first_step_s:
            self.stalls.lost["start"] -= min(self._first_step_s, self.stalls.expected)
            self._first_step_s = 0.0
        trained_s = now - self.committed_s - (sum(self.stalls.lost.values()) - lost_before_s)
        share = len(head.end.contributors) / len(head.incarnations)
        self._lose("missing replicas", trained_s * (1 - share))
        self._useful_s += trained_s * share
        self._steps += head.end.step - before.end.step
        self._has_committed = True
        self.committed_s = now

    def totals(self, now: float) -> Totals:
        """Return the account, including the time by which the next commit is overdue."""
        lost = dict(self.stalls.lost)
        cause = "no progress" if self._has_committed else "start"
        if not self._is_finished and now - self.committed_s > 2 * self.stalls.expected:
            lost[cause] = lost.get(cause, 0.0) + now - self.committed_s - self.stalls.expected
        return Totals(time.time(), self._useful_s, self._steps, lost)

    def summary(self) -> str:
        """Say how much of the time up to the last commit was trained, over all launches; "" if none was."""
        if not (self._has_committed and self._useful_s > 0):
            return ""
        total_s = self._useful_s + sum(self.stalls.lost.values())
        causes = sorted(self.stalls.lost.items(), key=lambda cause: -cause[1])[:NAMED_CAUSES]
        lost = ", ".join(f"{cause} {duration(seconds)}" for cause, seconds in causes if seconds >= 0.5)
        share = f"trained for {duration(self._useful_s)} of {duration(total_s)}"
        return f"{share} (goodput {self._useful_s / total_s:.1%})" + (f"; lost: {lost}" if lost else "")

    def store(self, now: float) -> None:
        with contextlib.suppress(OSError):  # the job is worth more than its statistics
            RUN_FOLDER.unless_stalled(partial(write_note, self._folder / FILE, self.totals(now)))
