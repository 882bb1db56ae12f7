"""Gives the commands of a job's operator, during a launch and between two, and judges their answers."""

import math
from collections.abc import Callable
from functools import partial
from typing import Final

from faultinject.vocabulary.job import Order

from . import costs
from .cluster import CHECKPOINTS
from .history import Change
from .judge import Judge
from .observer import Save
from .system import processes
from .system.bucket import SCHEME
from .system.console import console, output_of
from .system.disk import disk
from .system.kernel import Process, kernel

REFUSED: Final = 2  # exit status


class Operator:
    def __init__(self, judge: Judge) -> None:
        self._judge = judge
        self._observer = judge.observer
        self._cluster = judge.cluster

    def _tell(self, *words: object, accepted: Callable[[], object] = lambda: None) -> Process:
        console.add("operator", f"[tell {' '.join(map(str, words))}]")
        process = self._cluster.command("tell", self._cluster.folder, *words)
        process.on_exit.append(lambda: process.status or accepted())
        return process

    def order(self, fault: Order) -> None:
        """Give a running job a command, without waiting for the answer."""
        if fault.order == "save":
            self._save()
        elif fault.order == "leave":
            self._tell("leave", "--replica", fault.replica)
        elif fault.order == "stop":
            self._stop()
        else:
            charge = self._judge.faults.charge(costs.ROLLBACK, range(self._cluster.launch.replicas))
            charge.over_s = math.inf
            command = self._go_back(accepted=self._judge.sent_back)
            command.on_exit.append(lambda: setattr(charge, "over_s", kernel.now))

    def _stop(self) -> None:
        """Stop the job now, or before its last step. Only the first such command of a job is judged."""
        judge, step = self._judge, self._cluster.launch.until - 1
        judge.may_end_early = True
        judge.stops += 1
        judge.must_stop_at = math.inf

        def accepted() -> None:
            if judge.stops == 1 and self._observer.highest_step + 1 < step:
                judge.must_stop_at = step

        if self._cluster.launch.requeues and kernel.random.random() < 0.6:
            self._tell("stop", step, accepted=accepted)
        else:
            self._tell("stop")

    def _save(self) -> None:
        observer = self._observer
        step, rollbacks = observer.newest.step, len(observer.rollbacks)

        def accepted() -> None:
            is_saved = any(save.step >= step for save in observer.saves) or not step
            has_rolled_back = (
                len(observer.rollbacks) > rollbacks or observer.stored_rollback_s > observer.progress_s
            )
            if not (is_saved or observer.ordered or has_rolled_back):
                self._judge.report("status", f"tell save has succeeded at step {step}, but that is not saved")

        self._tell("save", *kernel.random.choice(((), ("--keep",))), accepted=accepted)

    def _go_back(self, accepted: Callable[[], object] = lambda: None) -> Process:
        """Send the job to one of its older checkpoints, or to its initial state."""
        observer = self._observer
        steps = [save.step for save in observer.saves if save.counts and save.exists]
        step = kernel.random.choice([step for step in steps if step < observer.newest.step] or [0])
        self._judge.lasting_steps.add(step)
        observer.ordered.append(step)
        observer.being_ordered.append(step)
        process = self._tell("go-back", step, accepted=accepted)

        def exited() -> None:
            observer.being_ordered.remove(step)
            if process.status == REFUSED:
                observer.take_back(step)

        process.on_exit.append(exited)
        return process

    def submit_again(self) -> None:
        """Repeat the launch of a job that runs. It is killed when the first exits."""
        first = self._cluster.main[0]
        if self._cluster.living("store"):
            second = self._cluster.command(*self._cluster.launch_command())
            first.on_exit.append(partial(self._cancel, second))

    def _cancel(self, launcher: Process) -> None:
        # The first launcher frees the folder shortly before it exits, so this one may have begun.
        if children := [one for one in self._cluster.living() if one.parent is launcher]:
            self._judge.faults.allow_restart(range(self._cluster.launch.replicas))
        self._cluster.kill([launcher, *children])

    def mend_damaged(self, lines: int) -> None:
        """Follow the advice of a rank that cannot read a damaged checkpoint, in the last ``lines``."""
        advice = [line.text.replace(SCHEME, "") for line in console.lines[-lines:] if "rank" in line.writer]
        for save in self._judge.damaged:
            if any(f"cannot begin with {save.path}:" in text and "restore it" in text for text in advice):
                while save.backup:
                    disk.put(*save.backup.popitem())
            elif not save.is_forgotten and any(f"forget {save.step}" in text for text in advice):
                self._judge.account.is_state_lost = True
                self._tell("forget", save.step, accepted=partial(self._forgotten, save, kernel.now))

    def _forgotten(self, save: Save, told_s: float) -> None:
        save.is_forgotten = True  # old advice would otherwise give up the next checkpoint of that step
        if self._observer.refused_s < told_s:  # or the storage may have refused the mark
            self._judge.check_listing(save, "withdrawn")

    def prepare(self, change: Change) -> None:
        """Make a change while the job does not run, and wait for it."""
        observer = self._observer
        if change == "checkpoints_only" and observer.saved_step:
            self._judge.forget_goodput()
            for name in sorted(disk.folder(self._cluster.folder).entries):
                if f"{self._cluster.folder}/{name}" != CHECKPOINTS:
                    disk.put(f"{self._cluster.folder}/{name}", None)
        elif change in ("go_back", "skip") and observer.saved_step:
            state, step = observer.newest, observer.saved_step
            skip = self._tell("skip", step) if change == "skip" else None
            if skip is not None and processes.wait_for(skip) and skip.status == 0:
                observer.skipped.update(state.batches[step - 1])
            if processes.wait_for(back := self._go_back()) and back.status == 0:
                observer.ordered[-1] = observer.must_begin_at = observer.ordered[-1] or self._first_step(back)

    def _first_step(self, go_back: Process) -> int:
        """Return the step that ``tell go-back 0`` has chosen. A run may have begun from a checkpoint."""
        answer = "\n".join(output_of(go_back, 1).lines)
        return next(
            (one.step for one in self._observer.saves if f"to step {one.step} (initial)" in answer), 0
        )
