"""Judges time by the job's commits: stalls, catch-up convergence, and the goodput that it reports."""

import math
from collections.abc import Callable, Collection
from itertools import groupby
from statistics import median_high
from typing import NamedTuple

from . import costs
from .account import Account
from .history import History


class Timekeeper:
    """Holds the job to the bounds of ``account``, and gives ``report`` a label and a detail."""

    def __init__(self, history: History, account: Account, report: Callable[[str, str], object]) -> None:
        self._history = history
        self._account = account
        self._report = report

    def committed(
        self, now: float, step: int, trainers: Collection[int], expected: Collection[int], disk_s: float = 0.0
    ) -> None:
        """Judge the commit of ``step``, in which the store has waited ``disk_s`` for its disk. The replicas
        that are ``expected`` have data and retries left."""
        account = self._account
        late_s = now - account.committed_s - self._history.step_s
        if account.has_quorum():
            allowed_s = costs.step_s(self._history) + account.shard_end_s(now) + max(0.0, disk_s)
            account.stalled_s += max(0.0, now - account.committed_s - allowed_s)
            if account.stalled_s > account.stall_s():
                bound = f"at most {account.stall_s():.1f} s in all are allowed"
                self._report("stall", f"healthy replicas wait {late_s:.1f} s for step {step}, but {bound}")
                account.stalled_s = 0.0
        elif now > self._next_commit_s():
            bound = f"{now - self._next_commit_s():.1f} s more than is allowed"
            self._report("downtime", f"the job stands still for {late_s:.1f} s before step {step}, {bound}")
        if (missing := sorted({*expected} - {*trainers})) and now > account.due_s():
            self._report("convergence", f"replicas {missing} should train by now, but miss step {step}")
        account.committed(now, trainers)

    def overdue_s(self, now: float) -> float:
        """Return the time since the job should have committed its next step, or ended."""
        return now - self._next_commit_s() - costs.end_s(self._history)

    def _next_commit_s(self) -> float:
        account = self._account
        step_s = costs.step_s(self._history) + account.stall_s()
        return max(account.due_s(), account.committed_s + step_s)


class _Step(NamedTuple):
    number: int
    least_s: float
    most_s: float
    waited_s: float  # beyond ``most_s``, by a wait that the launcher cannot see
    launch: int


class Goodput:
    """Measures the share of the time since ``began_s`` that went into the steps that a job has kept."""

    def __init__(self, history: History, began_s: float) -> None:
        self._step_s, self._longest_step_s = history.step_s, costs.step_s(history)
        self._began_s = self._committed_s = began_s
        self.was_watched = True  # by a launcher that was never frozen
        self.unseen_s = 0.5  # until the launcher runs
        self._steps: list[_Step] = []
        self._launches = 0

    def committed(
        self, now: float, step: int, share: float, is_first: bool, is_slowed: bool, unseen_s: float = 0.0
    ) -> None:
        """Note a step that a ``share`` of the replicas trained. A launch's first may count as its start, and
        one that ``is_slowed`` by a link may count in full, and of any other ``unseen_s`` of a wait."""
        longest_s = min(now - self._committed_s, math.inf if is_slowed else self._longest_step_s)
        self.rolled_back(step - 1)
        least_s = 0.0 if is_first else share * self._step_s
        waited_s = share * min(now - self._committed_s - longest_s, unseen_s)
        self._launches += is_first
        self._steps.append(_Step(step, least_s, share * longest_s, waited_s, self._launches))
        self._committed_s = now

    def rolled_back(self, step: int) -> None:
        self._steps = [one for one in self._steps if one.number <= step]

    def bounds(self) -> tuple[float, float]:
        """Return the lowest and the highest goodput that a true report can give."""
        total_s = max(self._committed_s - self._began_s, 1e-3)
        error = costs.GOODPUT_ERROR + (self._step_s + self.unseen_s) / total_s
        least_s, most_s = sum(one.least_s for one in self._steps), sum(one.most_s for one in self._steps)
        for _, steps in groupby(self._steps, lambda one: one.launch):
            waits_s = [one.waited_s for one in steps]
            most_s += sum(waits_s) if median_high(waits_s) else 0.0  # that launch's usual step has a wait
        return least_s / total_s - error if self.was_watched else 0.0, most_s / total_s + error
