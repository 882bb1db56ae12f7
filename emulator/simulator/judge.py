"""Judges what a user sees of a job: restarts, stalls, saves, tracebacks, its status and last lines."""

import json
import math
import re
from collections.abc import Collection, Sequence
from functools import partial
from typing import Final

from ftruntime.protocol.head import Commit, Head

from . import costs
from .account import Account
from .cluster import CHECKPOINTS, LATE_NODES_S, Cluster, Rank
from .faults import Faults
from .history import Finding, History, Launch
from .observer import Observer, Save, State
from .store_log import heads_in, log_of
from .system import processes
from .system.console import console, output_of
from .system.disk import File, disk
from .system.kernel import Process, kernel
from .timekeeper import Goodput, Timekeeper

PATIENCE_S: Final = 200.0  # a job that is overdue for so long is not simulated further
UPLOAD_S: Final = 30.0  # of its account of time that a launcher may lose with its disk
STEPS_LOST: Final = 3  # the launcher's exit status
INTERRUPTED: Final = 130  # the same, after a signal that comes before it handles any
RESTART: Final = 75  # that of a rank that asks for one
# ``fthsdp check`` would need a log of the faults for these. The table of costs is stricter than they are.
TIMED_INVARIANTS: Final = ("blast_radius", "progress", "convergence")
EXPECTED_ERROR: Final = re.compile(r"\(injected\)|\[Errno (5|28)\]|No module named 'tocrh'")
GOODPUT: Final = re.compile(r"goodput ([\d.]+)%")
DRAFT: Final = re.compile(r"/step-(\d+)-[\w-]+\.part-[\d-]+$")
SAVED: Final = re.compile(r"step (\d+) is saved|the newest saved state is step (\d+)")


def _is_marked(save: Save) -> bool:
    folder, _, name = save.path.rpartition("/")
    return any(disk.find(f"{folder}/{mark}-{name}") is not None for mark in ("keep", "early-end"))


class Judge:
    """Collects the ``findings`` of one history.

    lasting_steps:  those whose checkpoints may stay for ever: the job's last, or an operator's choice
    must_stop_at:   the step after which an operator has told it to stop
    may_end_early:  an operator has told it to stop, so it may end with 0 before its last step
    ends_twice:     it was sent back while it ended, so a replica may have exported the earlier model
    is_preempted:   it may fail only because it has got SIGTERM
    is_broken:      a finding has made it useless to go on. Lost time does that only if it ``is_hasty``
    may_lack_logs:  a host has lost its power, or the store its log, so some rounds may not be judged
    unexamined:     why its journals cannot be checked, or ""
    """

    observer: Observer
    account: Account
    faults: Faults
    _timekeeper: Timekeeper

    def __init__(self, history: History, cluster: Cluster) -> None:
        self.history = history
        self.cluster = cluster
        self.is_broken = self.may_end_early = self.ends_twice = self.is_preempted = False
        self.is_hasty = self.may_lack_logs = False
        self.unexamined = "the journals are on the nodes' own disks" if history.has_bucket else ""
        self.calm_steps = 0  # since the last fault
        self.findings: list[Finding] = []
        self.damaged: list[Save] = []
        self.foreign_files: list[str] = []
        self.lasting_steps: set[int] = set()
        self.stops = 0
        self.long_stalls = 0  # hangs and waits for which a replica may have been restarted
        self.must_stop_at = math.inf
        self._unexcused: list[Rank] = []
        self._disturbed_s = 0.0
        self._sizes: set[tuple[int, int]] = set()
        self._heads: dict[str, Head] = {}  # by folder
        self._goodputs: dict[str, Goodput] = {}
        self._observers: dict[int, Observer] = {}
        self._exports: dict[Rank, State] = {}
        self._mains: list[Rank] = []
        self._submitted_s = self._replaced_s = self._exported_s = 0.0
        self._disk_s = 0.0  # of all stores, up to the last commit
        self._old_commit: Commit | None = None
        self._unsaved_since = 0.0, 0  # a time, and the step then
        self._save_due_s = math.inf
        disk.on_write = self._written

    def report(self, label: str, detail: str) -> None:
        self.is_broken = True
        self._add(label, detail)

    def _report_time(self, label: str, detail: str) -> None:
        if not any(finding.label == label for finding in self.findings):
            faults = "; ".join(dict.fromkeys(charge.cost.fault for charge in self.account.charges))
            self._add(label, f"{detail} (faults: {faults or 'none'})")

    def _add(self, label: str, detail: str) -> None:
        console.add("finding", f"{label}: {detail}")
        self.findings.append(Finding(label, detail))
        self.is_broken |= self.is_hasty

    def disturbed(self) -> None:
        self._disturbed_s, self.calm_steps = kernel.now, 0

    # -- the store -----------------------------------------------------------------------------

    def _written(self, file: File, data: bytes) -> None:
        if file is disk.find(log_of(self.cluster.folder)):
            for head in heads_in(bytes(data)):
                self._stored(self._heads.get(self.cluster.folder, head), head)
                self._heads[self.cluster.folder] = head
        elif kernel.process.name == "old store" and (mount := kernel.process.host.mount):
            for head in heads_in(bytes(data)) if file is disk.find(log_of(mount[1])) else ():
                self._stored_in_old_store(head)

    def _stored_in_old_store(self, head: Head) -> None:
        """Judge a commit under a launcher that was replaced. Its job trains on until the successor's nodes
        have heard of that, and those steps are saved. Only a node that is cut off or frozen hears nothing."""
        if not head.end.contributors or head.end.round != head.round - 1 or head.end == self._old_commit:
            return
        self._old_commit = head.end
        if any(rank.started_s > self._submitted_s > self._replaced_s for rank in self.cluster.ranks):
            if not any(charge.cost.is_silent for charge in self.account.charges):
                self.report("two launchers", f"the old one commits step {head.end.step} beside its successor")
        elif goodput := self._goodputs.get(self.cluster.folder):
            share = len(head.end.contributors) / len(head.incarnations)
            goodput.committed(kernel.now, head.end.step, share, is_first=True, is_slowed=False)

    def _stored(self, before: Head, head: Head) -> None:
        if head.plan.ring() != before.plan.ring() or head.plan.contributors != before.plan.contributors:
            console.add("store", f"[round {head.round}: {head.plan.reason}]")
        if head.end == before.end and (dealt := head.plan.ranges_by_replica()):
            earlier = before.plan.ranges_by_replica()
            missing = {one for replica in earlier.keys() - dealt.keys() for one in earlier[replica]}
            self.account.has_taken_over |= any(missing & {*ranges} for ranges in dealt.values())
        if head.rollback is not None and head.rollback != before.rollback:
            self.observer.rollback_stored(head.rollback.to_step, head.sent_back)
            if goodput := self._goodputs.get(self.cluster.folder):
                goodput.rolled_back(head.rollback.to_step)
        if head.end.contributors and before.end.round < head.end.round == head.round - 1:
            self.committed(head.end.step, [member.replica for member in head.end.contributors])

    def committed(self, step: int, trainers: Collection[int]) -> None:
        replicas = self.cluster.launch.replicas
        if goodput := self._goodputs.get(self.cluster.folder):
            goodput.was_watched &= not self.cluster.main[0].stops
            goodput.committed(
                kernel.now,
                step,
                len(trainers) / replicas,
                is_first=not self.account.trainers,
                is_slowed=self.account.has(costs.DELAY),
                unseen_s=self.account.unseen_wait_s(),
            )
        finished = {rank.replica for rank in self._exports} if self.ends_twice else set()
        expected = {replica for replica in range(replicas) if self.faults.failures[replica] < costs.RETRIES}
        disk_s = sum(one.disk_s for one in kernel.processes.values() if one.name == "store")
        self._timekeeper.committed(kernel.now, step, trainers, expected - finished, disk_s - self._disk_s)
        self._disk_s = disk_s
        if not self.account.charges and step > self.observer.highest_step:
            self.faults.failures.clear()
        self.calm_steps += 1

    def forget_goodput(self) -> None:
        """Note that the launcher's account of the time is gone with its folder, unless it has left a
        copy with the checkpoints."""
        copies = (path for path, _ in disk.walk(CHECKPOINTS) if "/history-" in path)
        if not any(copies):
            self._goodputs.pop(self.cluster.folder, None)

    def forget_folder(self) -> None:
        """Note that a running job has lost its folder, and with it the orders that its store had."""
        self.forget_goodput()
        if goodput := self._goodputs.get(self.cluster.folder):
            goodput.unseen_s += min(UPLOAD_S, kernel.now - self._submitted_s)
        self._replaced_s = kernel.now
        self._heads.pop(self.cluster.folder, None)
        self.must_stop_at = math.inf

    # -- while the job runs --------------------------------------------------------------------

    def begin_launch(self, launch: Launch) -> None:
        """Turn to the experiment of ``launch``, and forget what only the last launch had to do."""
        if launch.experiment not in self._observers:
            self._observers[launch.experiment] = Observer(
                self.history, launch.experiment, Account(self.history), self.report
            )
        self.observer = self._observers[launch.experiment]
        self.account = self.observer.account
        self.faults = Faults(self.history, self.cluster, self.observer)
        self._timekeeper = Timekeeper(self.history, self.account, self._report_time)
        self._exports, self._mains = {}, []
        self.must_stop_at = math.inf
        self.lasting_steps.add(launch.until)
        self.ends_twice = False
        self._sizes.add((launch.replicas, launch.ranks))
        disk.on_rename = partial(self._renamed, ranks=launch.ranks)

    def _renamed(self, path: str, ranks: int) -> None:
        # A start also gives the seal of another experiment its final name.
        others = (observer for observer in self._observers.values() if observer is not self.observer)
        if not any(path.startswith(f"{save.path}/") for observer in others for save in observer.saves):
            self.observer.renamed(path, ranks)

    def submitted(self) -> None:
        launch = self.cluster.launch
        self._submitted_s, self.is_preempted = kernel.now, False
        self.faults.submitted()
        may_adopt = launch.way == "nodes" and self.cluster.folder in self._goodputs
        cost = costs.RELAUNCH if may_adopt else costs.LAUNCH
        if (
            self.history.has_bucket
            and disk.find(CHECKPOINTS)
            and not disk.find(f"{self.cluster.folder}/lives")
        ):
            cost = costs.TAKEOVER
        hosts_late_s = LATE_NODES_S if launch.elastic else 0.0
        self.account.submitted(
            kernel.now, cost, launch.replicas, hosts_late_s, bool(self.cluster.living_ranks())
        )
        if launch.way != "alone":
            self._goodputs.setdefault(self.cluster.folder, Goodput(self.history, kernel.now))
        self._continue_if_stopped()

    def _continue_if_stopped(self) -> None:
        """A launch or ``tell go-back`` continues a job that has stopped."""
        # The last commit may not have reached a script.
        if self.observer.highest_step + 1 >= self.must_stop_at:
            self.must_stop_at = math.inf

    def started(self, rank: Rank) -> None:
        self._check_exits([one for one in self._unexcused if one.replica == rank.replica])
        for earlier in self.cluster.living_ranks(rank.replica):
            earlier.is_replaced |= (
                earlier.position == rank.position and earlier is not rank and self.faults.may_fail(earlier)
            )
        self.observer.started(rank)
        rank.process.on_exit.append(partial(self._exited, rank))

    def _exited(self, rank: Rank) -> None:
        account = self.account
        has_lost_quorum = self.ends_twice and self.history.settings.get("min_replicas", 1) > 1
        account.may_fail_job |= has_lost_quorum and rank in self._exports
        if rank.is_replaced:
            return
        is_unsaved = rank in self._exports and account.unsaveable_s > account.last_save_s()
        if not rank.process.status:  # a bare driver exits with 0 also if its last save has failed
            if is_unsaved and self.history.script == "driver":
                account.is_state_lost |= self.observer.saved_step < self._exports[rank].step
            return
        account.is_state_lost |= is_unsaved
        # The ranks of an ended job or a new run do not wait for an operator to give up a damaged checkpoint.
        if is_unsaved or rank.has_met_damage:
            self.faults.charge(costs.ERROR, [rank.replica])
            account.may_fail_job = True
        elif self._has_lost_its_origin(rank):
            self.faults.charge(costs.ERROR, [rank.replica])
        if not self.faults.may_fail(rank):
            self._unexcused.append(rank)  # unless the launcher is ending a job that may fail

    def _check_exits(self, unexcused: Sequence[Rank]) -> None:
        for rank in unexcused[:1] if not self.is_broken else ():
            self.report("restart", f"{rank.process.name} exits with {rank.process.status} without a fault")

    def has_read(self, path: str) -> None:
        """Note that the running process has looked at ``path``, which may be in a damaged checkpoint."""
        if any(save.backup and path.startswith(f"{save.files}/") for save in self.damaged):
            for rank in self.cluster.living_ranks():
                if rank.process is kernel.process and not (rank.has_met_damage or self._has_source(rank)):
                    rank.has_met_damage = True
                    # With that setting, the operator has given the checkpoint up in advance.
                    self.account.is_state_lost |= self.history.settings.get("on_unreadable") == "skip"
                    self.faults.charge(costs.ROLLBACK, range(self.cluster.launch.replicas))

    def _has_source(self, rank: Rank) -> bool:
        """Whether other replicas must give ``rank`` the state. At the job's end they may exit, but must first
        wait for a replica that has missed the last step."""
        account = self.account
        has_ended = bool(self._exports) and not any(one.has_trained for one in self.cluster.living_ranks())
        have_waited = self._exported_s >= account.committed_s + costs.LINGER_S
        return account.has_quorum() and not (has_ended and (rank.replica in account.trainers or have_waited))

    def _has_lost_its_origin(self, rank: Rank) -> bool:
        """Whether ``tell go-back`` has overtaken a rank that was to resize the job from a later step."""
        is_resized = len(self._sizes) > 1
        is_starting = rank.process.status == RESTART and not rank.has_trained
        return is_resized and is_starting and bool(self.observer.ordered)

    def exported(self, rank: Rank, state: State, is_main: bool) -> None:
        self._exports[rank], self._exported_s = state, kernel.now
        self._mains += [rank] if is_main else []

    def sent_back(self) -> None:
        """Note ``tell go-back``. A replica that has left its loop does not return, but is waited for."""
        self._continue_if_stopped()
        if self.observer.highest_step >= self.cluster.launch.until:
            self.ends_twice = True
            self.faults.charge(costs.UNHEARD_EXIT)

    def check_progress(self) -> None:
        """Report a job that should have trained or ended by now."""
        if (overdue_s := self._timekeeper.overdue_s(kernel.now)) > 0:
            idle = f"after {kernel.now - self.account.committed_s:.0f} s"
            self._report_time("downtime", f"the job is still at step {self.observer.newest.step} {idle}")
            self.is_broken |= overdue_s > PATIENCE_S

    def check_orders(self) -> None:
        """Report a job that trains on after ``tell go-back`` or ``tell stop`` has succeeded."""
        observer = self.observer
        if observer.must_begin_at is not None and observer.newest.step > observer.must_begin_at + 1:
            self.report(
                "status", f"tell go-back {observer.must_begin_at} has succeeded, but the job trains on"
            )
        observer.must_begin_at = None
        if observer.newest.step > self.must_stop_at:
            self.report("status", f"tell stop {self.must_stop_at} has succeeded, but the job trains on")

    def check_saving(self) -> None:
        """Report a healthy job that lets a save fall due, and the time of two saves pass, without one."""
        observer, settings = self.observer, self.history.settings
        saved_s = observer.saves[-1].whole_s if observer.saves else 0.0
        started_s = max(rank.started_s for rank in self.cluster.ranks)
        if self.account.charges or max(saved_s, started_s) > self._unsaved_since[0]:
            self._unsaved_since, self._save_due_s = (kernel.now, observer.newest.step), math.inf
        seconds, steps = kernel.now - self._unsaved_since[0], observer.newest.step - self._unsaved_since[1]
        by_clock = self.history.script == "trainer" and seconds > 120 * settings.get("save_minutes", math.inf)
        if steps > settings.get("checkpoint_every", math.inf) or (by_clock and steps > 2):
            self._save_due_s = min(self._save_due_s, kernel.now + 2 * self.history.save_s + 1)
        if kernel.now > self._save_due_s:
            self.report("no save", f"{steps} steps in {seconds:.0f} s have passed without a checkpoint")

    # -- when it has ended ---------------------------------------------------------------------

    def ended(self, status: int) -> bool:
        """Judge the end of a submission. Return whether the launch has trained all that it should."""
        account, main = self.account, self.cluster.main[0]
        lines = output_of(main).lines
        self._check_exits([] if status and account.may_fail_job else self._unexcused)
        self._unexcused = []
        if status and not account.may_fail_job:
            self.report("status", f"the job fails with status {status} without a cause: {lines[-1:]}")
        has_begun = status != INTERRUPTED and any("] launching " in line for line in lines)
        if main.name == "launcher" and not self.cluster.ranks and not has_begun:
            self._goodputs.pop(self.cluster.folder, None)  # it had not begun its account
        elif main.name == "launcher" and status >= 0:
            self._check_last_lines(status, lines[-3:])
            self._check_goodput(lines[-3:])
        elif main.name == "launcher" and main.host is self.cluster.head:
            self._goodputs[self.cluster.folder].unseen_s += costs.UNCOUNTED_S
        return status == 0 and self._check_success()

    def _check_goodput(self, lines: list[str]) -> None:
        goodput = self._goodputs[self.cluster.folder]
        for found in filter(None, map(GOODPUT.search, lines)):
            least, most = goodput.bounds()
            if not least <= float(found[1]) / 100 <= most:
                self._add("goodput", f"it is between {least:.0%} and {most:.0%}: {found.string}")

    def _check_last_lines(self, status: int, lines: list[str]) -> None:
        observer = self.observer
        for found in filter(None, map(SAVED.search, lines)):
            step = int(found[1] or found[2])
            if step and not any(
                save.step == step and (save.exists or self.damaged) for save in observer.saves
            ):
                self.report("last line", f"there is no checkpoint of step {step}: {found.string}")
            elif step < observer.usable_step and not (
                observer.ordered or self.account.healed_s > kernel.now - 5
            ):
                self.report("last line", f"step {observer.usable_step} is saved: {found.string}")
            elif (
                found[1]
                and step < observer.newest.step
                and not (observer.ordered or self.account.may_lose_steps())
            ):
                self.report("last line", f"the job has reached step {observer.newest.step}: {found.string}")
            elif found[2] and status == 1 and self.is_preempted:
                self.report("status", f"the status is 1 after SIGTERM, but steps are lost: {found.string}")
            elif found[1] and status == STEPS_LOST:
                self.report("status", f"the status is {STEPS_LOST}, but no step is lost: {found.string}")

    def _check_success(self) -> bool:
        launch, observer = self.cluster.launch, self.observer
        if not self._mains:
            self.report("status", "the status is 0, but no main rank has exported the model")
            return False
        state = self._exports[self._mains[-1]]
        is_short = state.step < launch.until
        if observer.ordered or (is_short and self.may_end_early):
            # A stop that came too late, or after a go-back that did, holds for the next launch.
            self.may_end_early &= not is_short or bool(observer.ordered)
            self._exports, self._mains = {}, []
            return bool(observer.ordered)
        if is_short and self.history.script == "driver":
            self.report("status", f"the status is 0 at step {state.step} of {launch.until}")
        if missing := observer.missing_samples(state, is_end_of_data=is_short):
            self.report("samples", f"the status is 0 at step {state.step}, but {missing} were never trained")
        last = {(rank.replica, rank.position): one.batches for rank, one in self._exports.items()}
        models = {state.batches, observer.newest.batches} if self.ends_twice else set(last.values())
        if len(models) > 1 and not self.account.is_state_lost:
            self.report("weights", "the ranks have exported different models")
        is_saved = any(save.step == state.step and save.exists for save in observer.saves)
        # It is the Trainer that turns a failed last save into an exit status.
        if not (is_saved or self.damaged or (self.history.script == "driver" and self.account.unsaveable_s)):
            self.report("status", f"the status is 0, but step {state.step} is not saved")
        elif is_saved:
            self.lasting_steps.add(state.step)  # the data may end before ``until``
            self._check_rotation()
        return True

    def _check_rotation(self) -> None:
        saves = self.observer.saves
        run = saves[-1].path.rpartition("/")[0]
        valid = {save.path: save for save in saves if save.counts and save.path.startswith(run)}
        ordinary = [save for save in valid.values() if re.search(r"-[0-9a-f]{8}$", save.path)]
        ordinary.sort(key=lambda save: save.step)
        kept = self.history.settings.get("checkpoints_kept", 3)
        is_calm = self._disturbed_s < self._submitted_s and all(save.counts for save in saves)
        wanted = [save for save in valid.values() if save.path.endswith("-milestone")]
        for save in wanted + (ordinary[-kept:] if is_calm else []):
            if not save.exists:
                self.report(
                    "rotation", f"{save.path} was deleted, although {kept} and all milestones are kept"
                )
        for save in ordinary[: -kept - 1] if is_calm and saves[-1].whole_s > self._submitted_s else ():
            if save.exists and not _is_marked(save):
                self.report("rotation", f"{save.path} was not deleted, although only {kept} are kept")
        marked = {save.step for save in saves if save.counts and save.exists and _is_marked(save)}
        if len(early := marked - self.lasting_steps) > kept:
            self.report("rotation", f"the early ends at {sorted(early)} stay, although only {kept} are kept")
        every = self.history.settings.get("milestone_every", math.inf)
        if is_calm and not wanted and len(ordinary) > 1 and ordinary[0].step < every <= ordinary[-1].step:
            self.report("rotation", f"there is no milestone, although milestone_every is {every}")
        if len(ordinary) > kept and ordinary[-1].whole_s > self.account.healed_s + 1:
            for path, _ in disk.walk(run):
                if (draft := DRAFT.search(path)) and int(draft[1]) < ordinary[-kept - 1].step:
                    self.report("rotation", f"{path} was left by a save that failed, and is never deleted")
        for save in saves if self.history.has_bucket else ():  # a launcher rotates earlier runs too
            if save.counts and save.path.endswith("-milestone") and not save.exists:
                self.report("rotation", f"the milestone {save.path} was deleted")
        for path in self.foreign_files:
            if disk.find(path) is None:
                self.report("rotation", f"{path} was deleted, although the job did not write it")

    def check_leftovers(self) -> None:
        """Report processes that outlive a job that was not disturbed at its end."""
        for process in self.cluster.living("rank") + self.cluster.living("store"):
            if self._disturbed_s < self.account.whole_s:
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
            and self.observer.saves
            and not self.damaged
        ):
            self.report("check", "fthsdp checkpoints --verify fails")
        if self.cluster.launch.way == "alone":
            self.unexamined = "a job without the launcher has no journals"
        if self.unexamined:
            return
        check = self._run("check", "--json", self.cluster.folder)
        if not output_of(check, 1).lines:
            self.report("check", f"fthsdp check gives no verdict: {output_of(check).lines[-1:]}")
            return
        verdict = json.loads(output_of(check, 1).lines[0])
        if verdict["unjudged_rounds"] and not self.may_lack_logs:
            self.report("check", f"no log was lost, but rounds {verdict['unjudged_rounds']} lack entries")
        for failure in verdict["failures"]:
            is_true_gap = self.may_lack_logs and failure.startswith("incomplete:")
            if not (is_true_gap or failure.startswith(TIMED_INVARIANTS)):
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
