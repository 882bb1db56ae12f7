"""Does for a job on mock GPUs what a cluster's scheduler and its operators would.

It runs the launcher and the nodes as child processes, starts them again after a fault has killed them,
repairs hosts, and ends a job that has stalled. It starts no thread, so that its children can be forks.
"""

import contextlib
import os
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final

from faultinject import AnyFault, kind_of
from faultinject.live.injector import DEVICE_ERRORS, store_of
from faultinject.vocabulary.job import Notice
from ftruntime.launch.nodes.host_records import HostRecords
from ftruntime.launch.ranks.forks import Forked, detach
from ftruntime.launch.ranks.parent_death import WARNINGS
from ftruntime.launch.ranks.processes import REAL_RANKS
from ftruntime.launch.ranks.signals import INTERRUPTS, Insistence

from ._orphans import reap_orphans
from .faults import JOB_KINDS, has_struck, victims
from .progress import OUTPUT, ProgressWatch, busy_file
from .report import Stall, Stopped, report
from .settings import DryRunSettings

POLL_S: Final = 0.1
END_S: Final = 30.0
SIGNALS: Final = (*INTERRUPTS, *WARNINGS)
Main = Callable[[], int]  # returns an exit status


class Task:
    """Runs ``main`` in a child process, which dies with this one."""

    def __init__(self, main: Main) -> None:
        self._main = main
        self.start()

    def start(self) -> None:
        """Start a new process. An earlier one must have ended."""
        parent = os.getpid()
        sys.stdout.flush()
        if pid := os.fork():
            self.process = Forked(pid)
            return
        status = 1
        try:
            detach(parent)
            for number in SIGNALS:
                signal.signal(
                    number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
                )
            status = self._main()
        except Exception:
            traceback.print_exc()
        finally:
            os._exit(status)  # a fork must never return into its parent's code

    def kill(self) -> None:
        self.process.send_signal(signal.SIGKILL)
        self.process.wait(END_S)

    def revive(self) -> int | None:
        """Start the process again if it was killed. Return its exit status if it has ended otherwise."""
        if self.process.poll() == -signal.SIGKILL:
            self.start()
        return self.process.poll()


@contextlib.contextmanager
def _forwarding_signals(task: Task, note: Callable[[], None]) -> Iterator[None]:
    insists = Insistence().insists

    def forward(number: int, frame: object) -> None:
        # The child may have got the same signal, and must not take the copy for a second Ctrl-C.
        for each in INTERRUPTS if insists(number) else [signal.SIGUSR1]:
            task.process.send_signal(each)
        note()

    heard = (n for n in SIGNALS if n != signal.SIGHUP or signal.getsignal(n) is not signal.SIG_IGN)
    before = {number: signal.signal(number, forward) for number in heard}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def run_in_fork(main: Main, note_signal: Callable[[], None] = lambda: None, revives: bool = False) -> int:
    """Call ``main`` in a child process, so that this one keeps its state, and return its exit status. If it
    ``revives`` that process, a kill starts it again."""
    task = Task(main)
    with _forwarding_signals(task, note_signal):
        while (status := task.revive() if revives else task.process.poll()) is None:
            reap_orphans([task.process.pid])
            time.sleep(POLL_S)
    return status if status >= 0 else 1


def _naming_ranks(dry_run: DryRunSettings, is_quiet: bool, main: Main) -> int:
    """Run a launcher or a node, and tell it which ranks its processes are."""
    if is_quiet:
        with (dry_run.folder / OUTPUT).open("ab") as output:
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
    if dry_run.folded:
        os.environ[REAL_RANKS] = ",".join(map(str, dry_run.real_ranks))
    return main()


def keep_job(dry_run: DryRunSettings, launch: Main, nodes: Callable[[], Sequence[Main]] | None = None) -> int:
    """Run a launcher, and those of its nodes that are on this machine. Return the job's exit status.

    ``nodes`` returns them, and may take seconds, in which the launcher starts its store.
    """
    folder = dry_run.folder
    is_quiet = bool(dry_run.command)  # ``fthsdp launch`` has none, and must say how nodes can join
    watch = ProgressWatch(dry_run, has_hosts=nodes is not None, is_alone=is_quiet)
    ahead = {index: f for index, f in enumerate(dry_run.faults) if not has_struck(folder, index)}
    breaks_hosts = any(kind_of(fault) in DEVICE_ERRORS for fault in ahead.values())
    launcher = Task(partial(_naming_ranks, dry_run, is_quiet, launch))
    others = [Task(partial(_naming_ranks, dry_run, is_quiet, main)) for main in (nodes or list)()]
    tasks = [launcher, *others]
    watch.restart_clock()
    stops: list[Stopped] = []

    def note_stop() -> None:
        stops.append(Stopped())
        report(folder, Stopped())

    try:
        with _forwarding_signals(launcher, note_stop):
            while (status := launcher.process.poll()) is None:
                for index in [index for index in ahead if has_struck(folder, index)]:
                    fault = ahead.pop(index)
                    if isinstance(fault, Notice):
                        _preempt(tasks, fault.seconds * dry_run.timeout_factor, watch, lambda: not stops)
                    _strike(dry_run, fault, launcher)
                if any([node.revive() for node in others]):  # it has said why
                    launcher.process.send_signal(signal.SIGUSR1)
                if breaks_hosts:
                    records = HostRecords(folder)
                    for host in [h for h, record in records.all.items() if record.excluded_by == "hardware"]:
                        records.write(host, excluded_by="", reason="")  # it is repaired
                if why := watch.look():
                    report(folder, Stall(why))
                    launcher.process.send_signal(signal.SIGINT)
                    launcher.process.send_signal(signal.SIGTERM)  # two signals end it at once, with its nodes
                    with contextlib.suppress(subprocess.TimeoutExpired):
                        launcher.process.wait(END_S)
                    return 1
                reap_orphans([task.process.pid for task in tasks])
                time.sleep(POLL_S)
    finally:
        watch.show_events()
        watch.clear()
        for task in tasks:
            task.kill()
    return status if status >= 0 else 1


def _preempt(
    tasks: Sequence[Task], grace_s: float, watch: ProgressWatch, requeues: Callable[[], bool]
) -> None:
    """Send the launcher SIGTERM, kill what is left of the job after ``grace_s``, and submit it again."""
    launcher = tasks[0]
    launcher.process.send_signal(signal.SIGTERM)
    latest = time.monotonic() + grace_s
    while launcher.process.poll() is None and time.monotonic() < latest:
        watch.look()
        time.sleep(POLL_S)
    if launcher.process.poll() is None:
        watch.say(f"the job has not ended within {grace_s:g} s of SIGTERM, and is killed")
    if launcher.process.poll() != 0 and requeues():
        _submit_again(tasks)


def _submit_again(tasks: Sequence[Task]) -> None:
    for task in tasks:
        task.kill()
    time.sleep(10 * POLL_S)  # the store and the ranks die with them, and must have freed the folder
    for task in tasks:
        task.start()


def _strike(dry_run: DryRunSettings, fault: AnyFault, launcher: Task) -> None:
    """Carry out the part of a fault that hits the launcher's host. A rank has begun the fault."""
    kind = kind_of(fault)
    if kind == "store_restart" and (store := store_of(launcher.process.pid)):
        with contextlib.suppress(ProcessLookupError):
            os.kill(store, signal.SIGKILL)
    elif kind in ("job_killed", "launcher_killed"):
        _submit_again([launcher])
    kills = kind in ("crash", *JOB_KINDS, *DEVICE_ERRORS)
    for replica in victims(fault, dry_run.shape) if kills else ():  # its leader may have left the file
        busy_file(dry_run.folder, replica).unlink(missing_ok=True)
