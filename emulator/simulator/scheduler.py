"""Plays a history, as a user and a cluster's scheduler would. It is a virtual process too, so it can wait."""

import signal
from typing import Final

from msgspec.structs import replace

from ftruntime.observe.messages import PREFIX

from . import costs
from .cluster import SCRIPT, Cluster, Rank
from .history import History, Launch, Outcome
from .injector import Injector
from .judge import Judge
from .operator import Operator
from .probe import Probe
from .system import install, processes
from .system.console import console
from .system.disk import ROOT, File, Operation, disk
from .system.kernel import BOOT_S, Process, kernel

LOOK_S: Final = 5.0
EPILOG_S: Final = 1.0  # between the end of a submission and the kill of what is left
MOST_SUBMISSIONS: Final = 12
PROGRAM: Final = """\
from emulator.simulator.scripts.{script} import main
main(probe())
"""
EDITS: Final = {"comment": '# It does not read os.environ["SEED"].\n', "typo": "import tocrh\n"}


def simulate(history: History, is_hasty: bool = False) -> Outcome:
    """Run ``history`` until it ends or has a finding. After lost time it goes on unless it ``is_hasty``, so
    that the log shows the whole cost. The virtual operating system must be installed."""
    install.boot(history.seed)
    scheduler = Scheduler(history)
    judge = scheduler.judge
    judge.is_hasty = is_hasty
    kernel.run(processes.start(scheduler.cluster.login, scheduler.play, {}))
    judge.check_tracebacks()
    return Outcome(
        tuple(judge.findings),
        tuple(scheduler.injected),
        judge.unexamined,
        round(kernel.now - BOOT_S, 3),
        f"{kernel.trace:08x}",
        tuple(f"{at_s:9.3f} {writer:<12} {PREFIX.sub('', text)}" for at_s, writer, text in console.lines),
    )


class Scheduler:
    _injector: Injector

    def __init__(self, history: History) -> None:
        self._history = history
        self.cluster = Cluster(history, self._rank_started)
        self.judge = Judge(history, self.cluster)
        self.injected: list[str] = []
        self._killed_replicas = 0
        self._edits = self._trained_edits = ""  # of the script now, and when it last trained a step
        self._cached: set[tuple[Process, str]] = set()  # who has which checkpoint in its cache
        processes.interpreter.names["probe"] = lambda: Probe(self.judge, self._injector)
        disk.hazards.append(self._take_time)

    def play(self) -> None:
        for launch in self._history.launches:
            if not self.judge.is_broken:
                is_trained = self._launch(launch)
        if not self.judge.is_broken and self.judge.calm_steps < self._history.calm_steps:
            until = launch.until + self._history.calm_steps
            edit = tuple(one for one in launch.changes if one == "comment")  # dropping it would be another
            is_trained = self._launch(replace(launch, until=until, changes=edit, requeues=True, faults=()))
        if not self.judge.is_broken and is_trained:
            self.judge.check_folder()

    def _launch(self, launch: Launch) -> bool:
        """Submit ``launch`` until it has trained its steps, or the user goes on. Return whether it has."""
        cluster, judge = self.cluster, self.judge
        cluster.launch = launch
        judge.begin_launch(launch)
        for change in launch.changes:
            Operator(judge).prepare(change)
        self._edits = "".join(EDITS.get(change, "") for change in launch.changes)
        if "typo" not in launch.changes and judge.observer.has_trained_all:
            self._edits = self._trained_edits  # an edit would train nothing, and is rightly refused
        program = PROGRAM.format(script=self._history.script)
        disk.put(f"{ROOT}/{SCRIPT}", File((self._edits + program).encode()))
        self._injector = Injector(judge, launch.faults, self.injected)
        is_trained = False
        for _ in range(MOST_SUBMISSIONS):
            status = self._submit(launch)
            if judge.account.trainers:
                self._trained_edits = self._edits
            is_trained = status is not None and judge.ended(status)
            is_last = is_trained or not launch.requeues or "typo" in launch.changes
            if judge.is_broken:
                break
            if status:
                Operator(judge).mend_damaged(lines=60)
            # Nodes keep their ranks if only the launcher was killed.
            if is_last or launch.way != "nodes" or (status or 0) >= 0:
                self._clean_up(was_killed=(status or 0) < 0)
            kernel.sleep(max(EPILOG_S, judge.account.healed_s - kernel.now))
            if is_last:
                break
        else:
            judge.report("stall", f"the job has not ended after {MOST_SUBMISSIONS} submissions")
        self._injector.close()
        return is_trained

    def _submit(self, launch: Launch) -> int | None:
        """Start the job, and return its exit status, or None at a finding."""
        cluster, judge = self.cluster, self.judge
        console.add(
            "scheduler", f"[submits {launch.replicas} x {launch.ranks} ranks, until step {launch.until}]"
        )
        judge.submitted()
        # A launch cannot know that replicas are dead if it lacks them, or if nodes may have kept them. An
        # edited script must know it, since it may be another experiment.
        is_unsure = launch.way == "nodes" and self._edits != self._trained_edits
        if self._killed_replicas > (1 if is_unsure else launch.replicas):
            judge.faults.charge(costs.UNHEARD_EXIT)
        self._injector.effects.submitted()
        cluster.submit()
        read = len(console.lines)
        for process in cluster.main:
            while not (processes.wait_for(process, LOOK_S) or judge.is_broken):
                Operator(judge).mend_damaged(lines=max(20, len(console.lines) - read))
                read = len(console.lines)
                judge.check_progress()
                if process.host is not cluster.head:  # it counts as dead, and is replaced
                    return -signal.SIGKILL
        return None if judge.is_broken else next(filter(None, (one.status for one in cluster.main)), 0)

    def _clean_up(self, was_killed: bool) -> None:
        cluster, account = self.cluster, self.judge.account
        cluster.release()
        kernel.sleep(EPILOG_S)
        if not was_killed:
            self.judge.check_leftovers()
        account.is_state_lost |= bool(cluster.living("rank"))
        self._killed_replicas = cluster.launch.replicas if was_killed else 0
        self.judge.faults.allow_restart(range(cluster.launch.replicas))
        cluster.kill(cluster.living())
        account.forget_restarts()

    def _rank_started(self, rank: Rank) -> None:
        self.judge.started(rank)
        if act := self._injector.effects.on_next_start.pop((rank.replica, rank.position), None):
            act(rank)

    def _take_time(self, operation: Operation, path: str) -> None:
        self.judge.has_read(path)
        if not (".shard" in path or ".distcp" in path) or "/probe-" in path:
            return
        # The Trainer writes frozen weights to a further file in each checkpoint.
        part = kernel.process, path.rpartition("/")[0]
        is_first = part not in self._cached
        if operation == "sync" and (is_first or ".shard" in path):
            self._cached.add(part)
            kernel.sleep(self._history.save_s)
        elif (
            operation == "read"
            and is_first
            and self._history.fetch_s
            and kernel.process.name.startswith("rank")
        ):
            self._cached.add(part)
            kernel.sleep(self._history.fetch_s)
