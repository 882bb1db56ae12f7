"""Adds up the time that a launched job has lost since its first start, over all restarts and launches."""

import contextlib
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median_low
from typing import Final

import msgspec

from ftruntime.checkpoints.notes import read_note, write_note
from ftruntime.checkpoints.stalled_disk import RUN_FOLDER
from ftruntime.observe import say
from ftruntime.observe.stalls import REMEMBERED, TOLERANCE, StallClock, cause_words
from ftruntime.observe.status_text import duration
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import Head

FILE: Final = "lost-time.json"
NAMED_CAUSES: Final = 3
EARLY_STEPS: Final = 8  # until a launch has so many, a stall can pass for the usual time of a step
STALL_FACTOR: Final = 1.5
RESUME_S: Final = 3.0  # a commit that comes so soon after an outage of the store has waited for it
STORE_S: Final = 5.0  # the training that a killed launcher may leave out of the account


class Totals(msgspec.Struct, frozen=True):
    """A job's account up to the Unix time ``until``. ``steps`` of its present state took ``useful_s``. That
    state is of ``step``, which earlier releases leave at 0."""

    until: float
    useful_s: float = 0.0
    steps: int = 0
    lost: dict[str, float] = {}
    step: int = 0

    def extended_to(self, step: int) -> Totals:
        """Count the steps up to ``step``, which the job has trained after this account was stored."""
        if not 0 < self.step < step or not self.steps:
            return self
        more = step - self.step
        more_s = max(0.0, min(more * self.useful_s / self.steps, time.time() - self.until))
        return Totals(self.until + more_s, self.useful_s + more_s, self.steps + more, self.lost, step)


@dataclass
class _EarlyStep:
    """A step that a ``share`` of the replicas trained in ``measured_s``. It counts with ``seconds``."""

    number: int
    measured_s: float
    seconds: float
    share: float
    is_first: bool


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
        self.earlier = earlier or Totals(time.time())
        self.stalls = StallClock()
        self._useful_s = 0.0
        self._steps = 0
        self._has_committed = False
        self._is_finished = False
        self._opened_s = now  # the open round
        self._first_try_s = 0.0  # if the open round only sums its gradients again, and so is far shorter
        self._step = 0
        self._early: list[_EarlyStep] = []
        self._first_durations_s: list[float] = []
        self._held_up_s: list[float] = []  # those of the steps that have waited for the store
        self._is_training = False
        self._outage_s = self._outage_until_s = 0.0  # of the store, in the open round
        self.committed_s = now
        if earlier is not None:
            self._useful_s, self._steps, self._step = earlier.useful_s, earlier.steps, earlier.step
            self.stalls.lost |= earlier.lost
            self._lose("between launches", time.time() - earlier.until)
        self.store(now)

    def waited_to_start(self, seconds: float) -> None:
        """Add a wait that came before this account, unless it lies between two launches that it knows."""
        if "between launches" not in self.stalls.lost:
            self._lose("between launches", seconds)
            self.store(self.committed_s)

    def is_overdue(self, now: float) -> bool:
        """Return whether the open round trains, and has outlasted the usual step, if that is known."""
        usual_s = self.stalls.expected if len(self._first_durations_s) >= EARLY_STEPS else 0.0
        return self._is_training and now - self._opened_s > usual_s * (1 + TOLERANCE)

    def lacked_store(self, since_s: float, until_s: float) -> None:
        """Note a time in which the store did not answer, or a training replica could not reach it."""
        self._outage_s += max(0.0, until_s - max(since_s, self._outage_until_s, self._opened_s))
        self._outage_until_s = until_s

    def _lose(self, cause: str, seconds: float) -> None:
        if seconds > 0:
            self.stalls.lost[cause] = self.stalls.lost.get(cause, 0.0) + seconds

    def see(self, before: Head, head: Head, now: float) -> None:
        """Account for the commit, rollback or failed round that leads from ``before`` to ``head``."""
        self._is_finished = head.finished
        self._is_training = bool(head.plan.contributors)
        if head.job != before.job and not head.end.step and head.rollback is None:
            self._roll_back(before.end.step)  # a job that was sent back to its start may begin anew
            self._step, self._early = 0, []  # the script's next phase counts from 0 again
            self._first_durations_s, self._held_up_s = [], []
            self.store(now)
        # A go-back while no launcher runs, or a resize from a checkpoint, shows only as a lower step.
        self._roll_back(min(before.end.step, head.end.step))
        if head.end.step <= before.end.step:
            if head.round != before.round:
                if set(before.plan.contributors) - set(head.plan.contributors):
                    self.stalls.fault(self.committed_s)  # a hang shows only now, but has held up this round
                self.stalls.close(now, before.round)
                is_repeated = head.closes == 1 and head.plan.contributors == before.plan.contributors != ()
                self._first_try_s = now - self._opened_s - self._outage_s if is_repeated else 0.0
                self._opened_s, self._outage_s = now, 0.0
            return
        lost_before_s = sum(self.stalls.lost.values())
        resumed_s = max(0.0, now - self._outage_until_s)  # the ranks reconnect later than the launcher
        outage_s = self._outage_s + resumed_s if self._outage_s and resumed_s < RESUME_S else 0.0
        if outage_s:
            self.stalls.held_up(outage_s)
        self.stalls.commit(now, head.end.contributors)
        if not self._has_committed:
            self._lose("start", self._opened_s - self.committed_s + outage_s)
        trained_s = now - self.committed_s - (sum(self.stalls.lost.values()) - lost_before_s)
        share = len(head.end.contributors) / len(head.incarnations)
        self._lose("missing replicas", trained_s * (1 - share))
        self._useful_s += trained_s * share
        self._steps += head.end.step - before.end.step
        self._step = head.end.step
        # Until the clock remembers all the steps that it can, a few stalls in a row become its usual step.
        if max(len(self._first_durations_s), len(self._held_up_s)) < REMEMBERED:
            self._early.append(_EarlyStep(self._step, trained_s, trained_s, share, not self._has_committed))
            if outage_s:  # it may have begun while the ranks computed, so ``trained_s`` may be too short
                self._held_up_s.append(trained_s)
            else:
                self._first_durations_s.append(max(trained_s, self._first_try_s))
            self._correct_early_steps()
        self._has_committed = True
        self._first_try_s = self._outage_s = 0.0
        self.committed_s = self._opened_s = now
        if now >= self._stored_s + STORE_S:
            self.store(now)

    def _correct_early_steps(self) -> None:
        """Take out of the first steps what later ones show to have been a compilation or a stall."""
        durations_s = self._first_durations_s
        usual_s = median_low(durations_s if len(durations_s) > 2 else [*durations_s, *self._held_up_s])
        for step in self._early:
            seconds = usual_s if step.measured_s > STALL_FACTOR * usual_s else step.measured_s
            excess_s, step.seconds = (step.seconds - seconds) * step.share, seconds
            cause = "start" if step.is_first else "other"
            self.stalls.lost[cause] = max(0.0, self.stalls.lost.get(cause, 0.0) + excess_s)
            self._useful_s -= excess_s

    def _roll_back(self, step: int) -> None:
        if (undone := min(self._steps, self._step - step)) <= 0:
            return
        early_s = [one.seconds * one.share for one in self._early if one.number > step]
        self._early = [one for one in self._early if one.number <= step]
        mean_s = (self._useful_s - sum(early_s)) / max(1, self._steps - len(early_s))
        seconds = sum(early_s) + mean_s * (undone - len(early_s))
        self._lose("rollback", seconds)
        self._useful_s -= seconds
        self._steps -= undone
        self._step = step

    def totals(self, now: float) -> Totals:
        """Return the account, including the time by which the next commit is overdue."""
        lost = dict(self.stalls.lost)
        cause = "no progress" if self._has_committed else "start"
        open_s = now - self.committed_s  # if the launch ends now, the next one counts this
        if not self._is_finished and open_s > 2 * self.stalls.expected:
            lost[cause] = lost.get(cause, 0.0) + open_s - self.stalls.expected
            open_s = self.stalls.expected
        return Totals(time.time() - open_s, self._useful_s, self._steps, lost, self._step)

    def summary(self) -> str:
        """Say how much of the time up to the last commit was trained, over all launches; "" if none was."""
        if not (self._has_committed and self._useful_s > 0):
            return ""
        total_s = self._useful_s + sum(self.stalls.lost.values())
        causes = sorted(self.stalls.lost.items(), key=lambda cause: -cause[1])[:NAMED_CAUSES]
        why = ", ".join(f"{cause_words(cause)} {duration(lost)}" for cause, lost in causes if lost >= 0.5)
        share = f"{duration(self._useful_s)} of useful training in {duration(total_s)}"
        return f"goodput {self._useful_s / total_s:.1%} ({share})" + (f"; time lost: {why}" if why else "")

    def store(self, now: float) -> None:
        self._stored_s = now
        with contextlib.suppress(OSError):  # the job is worth more than its statistics
            RUN_FOLDER.unless_stalled(partial(write_note, self._folder / FILE, self.totals(now)))
