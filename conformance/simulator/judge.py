"""Judges what a user sees of a job: restarts, stalls, saves, tracebacks, its status and last lines."""

from __future__ import annotations

import json
import math
import re
from functools import partial
from typing import Final

from .cluster import CHECKPOINTS, LATE_NODES_S, Cluster, Rank
from .excuses import CLOSE_S, Excuses
from .history import Finding, History, Launch
from .system import processes
from .system.console import console, output_of
from .system.disk import disk
from .system.kernel import Process, kernel
from .witness import LAST_SAVE_S, Save, State, Witness

STALL_S: Final = 50.0  # above the waits of a healthy start, and below timeouts.round
STEPS_LOST: Final = 3  # the launcher's exit status
RESTART: Final = 75  # that of a rank that asks for one
# ``fthsdp check`` would need a log of the faults for these. Stalls and restarts are judged here instead.
TIMED_INVARIANTS: Final = ("blast_radius", "progress", "convergence")
EXPECTED_ERROR: Final = re.compile(r"\(injected\)|\[Errno (5|28)\]|No module named 'tocrh'")
STRANDED: Final = re.compile(r"the job is over at .* (cannot read|from) checkpoint|; if it is damaged, ")
DRAFT: Final = re.compile(r"/step-(\d+)-[\w-]+\.part-[\d-]+$")
SAVED: Final = re.compile(r"step (\d+) is saved|the newest saved state is step (\d+)")


class Judge:
    """Collects the ``findings`` of one history.

    must_stop_at:   the step after which an operator has told it to stop
    must_begin_at:  the step to which an operator has sent the job while it did not run
    """

    witness: Witness

    def __init__(self, history: History, cluster: Cluster) -> None:
        self.history = history
        self.cluster = cluster
        self.excuses = Excuses()
        self.findings: list[Finding] = []
        self.damaged: list[Save] = []
        self.foreign_files: list[str] = []
        self.must_begin_at: int | None = None
        self.stops = 0
        self.must_stop_at = math.inf
        self._experiment = 0
        self._witnesses: dict[int, Witness] = {}
        self._exports: dict[Rank, State] = {}
        self._mains: list[Rank] = []
        self._submitted_s = 0.0
        self._unsaved_since = 0.0, 0  # a time, and the step then
        self._save_due_s = math.inf

    def report(self, label: str, detail: str) -> None:
        console.add("finding", f"{label}: {detail}")
        self.findings.append(Finding(label, detail))

    # -- while the job runs --------------------------------------------------------------------

    def begin_launch(self, launch: Launch) -> None:
        """Turn to the experiment of ``launch``, and forget what only the last launch had to do."""
        if launch.experiment not in self._witnesses:
            self._witnesses[launch.experiment] = Witness(
                self.history, launch.experiment, self.excuses, self.report
            )
        if launch.experiment != self._experiment:  # the order was for a job that did not start
            self._experiment, self.must_begin_at = launch.experiment, None
        self.witness = self._witnesses[launch.experiment]
        self._exports, self._mains = {}, []
        self.must_stop_at = math.inf
        self.excuses.second_end = False
        disk.on_rename = partial(self._renamed, ranks=launch.ranks)

    def _renamed(self, path: str, ranks: int) -> None:
        # A start also gives the seal of another experiment its final name.
        others = (witness for witness in self._witnesses.values() if witness is not self.witness)
        if not any(path.startswith(f"{save.path}/") for witness in others for save in witness.saves):
            self.witness.renamed(path, ranks)

    def submitted(self) -> None:
        self._submitted_s = kernel.now + (LATE_NODES_S if self.cluster.launch.elastic else 0.0)
        self.excuses.failure = self.excuses.is_preempted = False
        self._continue_if_stopped()

    def _continue_if_stopped(self) -> None:
        """A launch or ``tell go-back`` continues a job that has stopped."""
        if (
            self.witness.highest_step + 1 >= self.must_stop_at
        ):  # the last commit may not have reached a script
            self.must_stop_at = math.inf

    def started(self, rank: Rank) -> None:
        self.witness.started(rank)
        rank.process.on_exit.append(partial(self._exited, rank))

    def _exited(self, rank: Rank) -> None:
        excuses = self.excuses
        is_unsaved = rank in self._exports and excuses.storage_away_s > LAST_SAVE_S
        # The ranks of an ended job or a new run do not wait for an operator to give up a damaged checkpoint.
        if self.damaged and any(map(STRANDED.search, output_of(rank.process).lines)):
            excuses.restart([rank.replica])
            excuses.failure = True
        if self._has_lost_its_origin(rank):
            excuses.restart([rank.replica])
        excuses.failure |= (is_unsaved and bool(rank.process.status)) or self._has_lost_quorum_at_end()
        excuses.must_save |= is_unsaved
        if rank.hangs and self._is_over():  # the others have waited for it until now
            excuses.stall(0.0)
        if rank.process.status and not (excuses.may_fail(rank) or is_unsaved or self._is_given_up()):
            self.report("restart", f"{rank.process.name} exits with {rank.process.status} without a fault")

    def _has_lost_its_origin(self, rank: Rank) -> bool:
        """Whether ``tell go-back`` has overtaken a rank that was to resize the job from a later step."""
        so_far = self.history.launches[: self.history.launches.index(self.cluster.launch) + 1]
        is_resized = len({(one.replicas, one.ranks) for one in so_far}) > 1
        is_starting = rank.process.status == RESTART and not rank.has_trained
        return is_resized and is_starting and bool(self.witness.ordered)

    def _has_lost_quorum_at_end(self) -> bool:
        if not (self.excuses.second_end and self.history.settings.get("min_replicas", 1) > 1):
            return False
        return any("before the order to go on" in line for line in output_of(self.cluster.main[0]).lines)

    def _is_given_up(self) -> bool:
        said = output_of(self.cluster.main[0]).lines
        return self.excuses.failure and any(" ERROR " in line or "not restarted" in line for line in said)

    def exported(self, rank: Rank, state: State, is_main: bool) -> None:
        self._exports[rank] = state
        self._mains += [rank] if is_main else []

    def sent_back(self) -> None:
        """Note ``tell go-back``. A replica that has left its loop does not return, but is waited for."""
        self._continue_if_stopped()
        if self.witness.highest_step >= self.cluster.launch.until:
            self.excuses.second_end = True
            self.excuses.stall(0.0, CLOSE_S)

    def _is_over(self) -> bool:
        return self.witness.saved_step >= min(self.cluster.launch.until, self.must_stop_at)

    def check_progress(self) -> None:
        """Report a job that neither trains nor ends, although its faults are over."""
        idle_s = kernel.now - max(self.witness.progress_s, self.excuses.calm_s, self._submitted_s)
        if self._is_over() and any(rank.hangs for rank in self.cluster.living_ranks()):
            idle_s -= CLOSE_S  # timeouts.linger: the others keep the last state for the hung replica
        # A restart may save, write the initial state and restore, and then warms up and proves itself.
        if idle_s > STALL_S + 4 * self.history.save_s + 6 * self.history.step_s:
            self.report(
                "stall", f"the job is still at step {self.witness.newest.step} after {idle_s:.0f} calm s"
            )

    def check_orders(self) -> None:
        """Report a job that trains on after ``tell go-back`` or ``tell stop`` has succeeded."""
        witness = self.witness
        if self.must_begin_at is not None and witness.newest.step > self.must_begin_at + 1:
            self.report("status", f"tell go-back {self.must_begin_at} has succeeded, but the job trains on")
        self.must_begin_at = None
        if witness.newest.step > self.must_stop_at:
            self.report("status", f"tell stop {self.must_stop_at} has succeeded, but the job trains on")

    def check_saving(self) -> None:
        """Report a healthy job that trains on for two intervals, and the time of two saves, without one."""
        witness, settings = self.witness, self.history.settings
        saved_s = witness.saves[-1].whole_s if witness.saves else 0.0
        started_s = max(rank.started_s for rank in self.cluster.ranks)
        if max(saved_s, started_s, self.excuses.calm_s, self.excuses.healed_s) > self._unsaved_since[0]:
            self._unsaved_since, self._save_due_s = (kernel.now, witness.newest.step), math.inf
        seconds, steps = kernel.now - self._unsaved_since[0], witness.newest.step - self._unsaved_since[1]
        by_clock = self.history.script == "trainer" and seconds > 120 * settings.get("save_minutes", math.inf)
        if steps > 2 * settings.get("checkpoint_every", math.inf) or (by_clock and steps > 2):
            self._save_due_s = min(self._save_due_s, kernel.now + 2 * self.history.save_s + 1)
        if kernel.now > self._save_due_s:
            self.report("no save", f"{steps} steps in {seconds:.0f} s have passed without a checkpoint")

    # -- when it has ended ---------------------------------------------------------------------

    def ended(self, status: int) -> bool:
        """Judge the end of a submission. Return whether the launch has trained all that it should."""
        excuses, main = self.excuses, self.cluster.main[0]
        lines = output_of(main).lines
        if status and not excuses.failure:
            self.report("status", f"the job fails with status {status} without a cause: {lines[-1:]}")
        if main.name == "launcher" and status >= 0:
            self._check_last_lines(status, lines[-3:])
        return status == 0 and self._check_success()

    def _check_last_lines(self, status: int, lines: list[str]) -> None:
        witness = self.witness
        for found in filter(None, map(SAVED.search, lines)):
            step = int(found[1] or found[2])
            if step and not any(
                save.step == step and (save.exists or self.damaged) for save in witness.saves
            ):
                self.report("last line", f"there is no checkpoint of step {step}: {found.string}")
            elif step < witness.saved_step and not (
                witness.ordered or self.excuses.healed_s > kernel.now - 5
            ):
                self.report("last line", f"step {witness.saved_step} is saved: {found.string}")
            elif (
                found[1] and step < witness.newest.step and not (witness.ordered or witness.may_lose_steps())
            ):
                self.report("last line", f"the job has reached step {witness.newest.step}: {found.string}")
            elif found[2] and status == 1 and self.excuses.is_preempted:
                self.report("status", f"the status is 1 after SIGTERM, but steps are lost: {found.string}")
            elif found[1] and status == STEPS_LOST:
                self.report("status", f"the status is {STEPS_LOST}, but no step is lost: {found.string}")

    def _check_success(self) -> bool:
        launch, witness = self.cluster.launch, self.witness
        if not self._mains:
            self.report("status", "the status is 0, but no main rank has exported the model")
            return False
        state = self._exports[self._mains[-1]]
        is_short = state.step < launch.until
        if witness.ordered or (is_short and self.excuses.early_end):
            # A stop that came too late, or after a go-back that did, holds for the next launch.
            self.excuses.early_end &= not is_short or bool(witness.ordered)
            self._exports, self._mains = {}, []
            return bool(witness.ordered)
        if is_short and self.history.script == "driver":
            self.report("status", f"the status is 0 at step {state.step} of {launch.until}")
        if missing := witness.missing_samples(state, is_end_of_data=is_short):
            self.report("samples", f"the status is 0 at step {state.step}, but {missing} were never trained")
        last = {(rank.replica, rank.position): one.batches for rank, one in self._exports.items()}
        models = {state.batches, witness.newest.batches} if self.excuses.second_end else set(last.values())
        if len(models) > 1 and not self.excuses.lost_steps:
            self.report("weights", "the ranks have exported different models")
        is_saved = any(save.step == state.step and save.exists for save in witness.saves)
        # It is the Trainer that turns a failed last save into an exit status.
        if not (
            is_saved or self.damaged or (self.history.script == "driver" and self.excuses.storage_away_s)
        ):
            self.report("status", f"the status is 0, but step {state.step} is not saved")
        elif is_saved:
            self._check_rotation()
        return True

    def _check_rotation(self) -> None:
        saves = self.witness.saves
        run = saves[-1].path.rpartition("/")[0]
        valid = {save.path: save for save in saves if save.counts and save.path.startswith(run)}
        ordinary = [save for save in valid.values() if re.search(r"-[0-9a-f]{8}$", save.path)]
        ordinary.sort(key=lambda save: save.step)
        kept = self.history.settings.get("checkpoints_kept", 3)
        is_calm = self.excuses.calm_s < self._submitted_s and all(save.counts for save in saves)
        wanted = [save for save in valid.values() if save.path.endswith("-milestone")]
        for save in wanted + (ordinary[-kept:] if is_calm else []):
            if not save.exists:
                self.report(
                    "rotation", f"{save.path} was deleted, although {kept} and all milestones are kept"
                )
        for save in ordinary[: -kept - 1] if is_calm and saves[-1].whole_s > self._submitted_s else ():
            if save.exists:
                self.report("rotation", f"{save.path} was not deleted, although only {kept} are kept")
        every = self.history.settings.get("milestone_every", math.inf)
        if is_calm and not wanted and len(ordinary) > 1 and ordinary[0].step < every <= ordinary[-1].step:
            self.report("rotation", f"there is no milestone, although milestone_every is {every}")
        if len(ordinary) > kept and ordinary[-1].whole_s > self.excuses.healed_s + 1:
            for path, _ in disk.walk(run):
                if (draft := DRAFT.search(path)) and int(draft[1]) < ordinary[-kept - 1].step:
                    self.report("rotation", f"{path} was left by a save that failed, and is never deleted")
        for path in self.foreign_files:
            if disk.find(path) is None:
                self.report("rotation", f"{path} was deleted, although the job did not write it")

    def check_leftovers(self) -> None:
        """Report processes that outlive a job that was not disturbed at its end."""
        for process in self.cluster.living("rank") + self.cluster.living("store"):
            if self.excuses.calm_s < self.witness.progress_s:
                self.report("leftover", f"{process.name} outlives the job")

    def check_tracebacks(self) -> None:
        """Report the uncaught exceptions that no fault has raised."""
        for process in kernel.processes.values():
            text = "\n".join(output_of(process).lines)
            errors = re.findall(r"^Traceback .*\n(?:  .*\n)+(.*)", text, re.MULTILINE)
            if errors and not (process.name.startswith("rank") and EXPECTED_ERROR.search(errors[-1])):
                self.report("traceback", f"{process.name}: {errors[-1]}")

    def check_folder(self) -> None:
        """Run the commands with which a user would examine the job's folder."""
        if (
            self._run("checkpoints", CHECKPOINTS, "--verify").status
            and self.witness.saves
            and not self.damaged
        ):
            self.report("check", "fthsdp checkpoints --verify fails")
        if self.cluster.launch.way == "alone":
            self.excuses.unexamined = "a job without the launcher has no journals"
        if self.excuses.unexamined:
            return
        check = self._run("check", "--json", self.cluster.folder)
        if not output_of(check, 1).lines:
            self.report("check", f"fthsdp check gives no verdict: {output_of(check).lines[-1:]}")
            return
        for failure in json.loads(output_of(check, 1).lines[0])["failures"]:
            if not failure.startswith(TIMED_INVARIANTS):
                self.report("check", failure)

    def check_listing(self, save: Save, word: str) -> None:
        """Expect ``word`` where ``fthsdp checkpoints --verify`` lists ``save`` as valid, unless the job
        changes that checkpoint meanwhile."""
        files = list(disk.walk(save.path))
        process = self.cluster.command("checkpoints", CHECKPOINTS, "--verify", host=self.cluster.login)

        def listed() -> None:
            for line in output_of(process, 1).lines if files == list(disk.walk(save.path)) else ():
                if f" {save.path} " in line and " recorded " in line and word not in line:
                    self.report("check", f"fthsdp checkpoints should say {word}: {line}")

        process.on_exit.append(listed)

    def _run(self, *words: str) -> Process:
        process = self.cluster.command(*words)
        processes.wait_for(process)
        return process
