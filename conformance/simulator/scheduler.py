"""Plays a history, as a user and a cluster's scheduler would. It is a virtual process too, so it can wait."""

from __future__ import annotations

from typing import Final

from ftruntime.observe.messages import PREFIX

from .cluster import SCRIPT, Cluster, Rank
from .history import History, Launch, Outcome
from .injector import Injector
from .judge import Judge
from .operator import Operator
from .probe import Probe
from .system import install, processes
from .system.console import console
from .system.disk import ROOT, File, Operation, disk
from .system.kernel import BOOT_S, kernel

LOOK_S: Final = 5.0
EPILOG_S: Final = 1.0  # between the end of a submission and the kill of what is left
LEASE_S: Final = 90.0
MOST_SUBMISSIONS: Final = 12
PROGRAM: Final = """\
from conformance.simulator.scripts.{script} import main
for trial in [{trial}]:  # the sweep passes over its other trials
    main(probe())
"""
EDITS: Final = {"comment": '# It does not read os.environ["SEED"].\n', "typo": "import tocrh\n"}


def simulate(history: History) -> Outcome:
    """Run ``history`` until it ends or has a finding. The virtual operating system must be installed."""
    install.boot(history.seed)
    scheduler = Scheduler(history)
    kernel.run(processes.start(scheduler.cluster.login, scheduler.play, {}))
    judge = scheduler.judge
    judge.check_tracebacks()
    return Outcome(
        tuple(judge.findings),
        tuple(scheduler.injected),
        judge.excuses.unexamined,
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
        processes.interpreter.names["probe"] = lambda: Probe(self.judge, self._injector)
        disk.hazards.append(self._take_time)

    def play(self) -> None:
        for launch in self._history.launches:
            if not self.judge.findings:
                is_trained = self._launch(launch)
        if not self.judge.findings and is_trained:
            self.judge.check_folder()

    def _launch(self, launch: Launch) -> bool:
        """Submit ``launch`` until it has trained its steps, or the user goes on. Return whether it has."""
        cluster, judge = self.cluster, self.judge
        cluster.launch = launch
        judge.begin_launch(launch)
        for change in launch.changes:
            Operator(judge).prepare(change)
        edits = "".join(EDITS.get(change, "") for change in launch.changes)
        program = PROGRAM.format(script=self._history.script, trial=launch.experiment)
        disk.put(f"{ROOT}/{SCRIPT}", File((edits + program).encode()))
        self._injector = Injector(judge, launch.faults, self.injected)
        is_trained = False
        for _ in range(MOST_SUBMISSIONS):
            status = self._submit(launch)
            is_trained = status is not None and judge.ended(status)
            is_last = is_trained or not launch.requeues or "typo" in launch.changes
            if judge.findings:
                break
            if status:
                Operator(judge).mend_damaged(lines=60)
            # Nodes keep their ranks if only the launcher was killed.
            if is_last or launch.way != "nodes" or (status or 0) >= 0:
                self._clean_up(was_killed=(status or 0) < 0)
            kernel.sleep(max(EPILOG_S, judge.excuses.healed_s - kernel.now))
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
        self._injector.effects.submitted()
        cluster.submit()
        read = len(console.lines)
        for process in cluster.main:
            while not (processes.wait_for(process, LOOK_S) or judge.findings):
                Operator(judge).mend_damaged(lines=max(20, len(console.lines) - read))
                read = len(console.lines)
                judge.check_progress()
        return None if judge.findings else next(filter(None, (one.status for one in cluster.main)), 0)

    def _clean_up(self, was_killed: bool) -> None:
        cluster, excuses = self.cluster, self.judge.excuses
        cluster.release()
        kernel.sleep(EPILOG_S)
        if not was_killed:
            self.judge.check_leftovers()
        excuses.lost_steps |= bool(cluster.living("rank"))
        if was_killed and not cluster.launch.requeues:
            excuses.stall(0.0, LEASE_S)  # a launch with fewer replicas cannot know that the others are dead
        excuses.restart(range(cluster.launch.replicas))
        cluster.kill(cluster.living())
        excuses.forget_restarts()

    def _rank_started(self, rank: Rank) -> None:
        self.judge.started(rank)
        if act := self._injector.effects.on_next_start.pop((rank.replica, rank.position), None):
            act(rank)

    def _take_time(self, operation: Operation, path: str) -> None:
        if operation == "sync" and (".shard" in path or ".distcp" in path) and "/probe-" not in path:
            kernel.sleep(self._history.save_s)
