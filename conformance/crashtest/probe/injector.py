"""Injects faults inside a tested job's process, including those that need the scheduler or the operator."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from pathlib import Path
from typing import Final

from faultinject.live import effects, injector
from faultinject.live.effects import NETWORK_KINDS, STORE_KINDS, SUBMISSION_S, nothing_yet
from faultinject.live.injector import Effects, Written, has_acted, struck_file
from ftruntime.health.exit_status import FOR_GOOD

from .. import services
from ..records import ENOUGH, HOLD, REPAIRED, Reached, Struck
from .recorder import Recorder

FREEZE_S: Final = 600.0  # a frozen process is killed long before
HOLD_S: Final = 4.0  # for which one step waits for an operator
GROWING_S: Final = 1.5  # for the launcher to notice a repaired GPU
POLL_S: Final = 0.05
SIGNAL_S: Final = 0.3  # for the scheduler to see a notice, so that a fast job does not outrun it
OF_THE_OPERATOR: Final = ("order", "live_page", "scale_up", "second_job", "foreign_files", "keys_expired")


class Injector(injector.Injector):
    """Injects faults into this process, and records them and the fault points that the process reaches."""

    has_driver = False  # only a Trainer's driver has a network and a store

    def __init__(self, recorder: Recorder) -> None:
        super().__init__(recorder.settings.faults, recorder.folder, recorder.address, EFFECTS)
        self._recorder = recorder
        self._reached: set[tuple[str, int]] = set()

    @property
    def is_repaired(self) -> bool:
        return (self.folder / REPAIRED).exists()

    def start(self) -> None:
        """Inject the faults that are due at a rank's start. On a node marked as bad, raise a device error."""
        if "FTHSDP_REPLICA" not in os.environ:
            return
        effects.at_start(self)
        if self._lasts("scale_down") and not (self._lasts("scale_up") and self.is_repaired):
            os._exit(FOR_GOOD)
        if (symptom := self._symptom()) not in ("", "hang"):
            self.doom_device(symptom)
            self.fail_device()

    def reached(self, point: str, step: int, operation: int = 0) -> None:
        if not (self.faults or operation) and (point, step) not in self._reached:
            self._reached.add((point, step))
            self._recorder.write(Reached(point=point, step=step))
        if point == "compute.launch" and self._symptom() == "hang":
            self.doom_device("hang")
        super().reached(point, step, operation)

    def begins_here(self, index: int) -> bool:
        kind = self.faults[index].kind
        if kind == "evaluation" or (kind in (*NETWORK_KINDS, *STORE_KINDS) and not self.has_driver):
            return False
        if kind == "config_changed" and os.environ.get("FTHSDP_REPLICAS", "1") == "1":
            return False  # a job that has no other replica rightly goes on with the new settings
        return kind == "scale_up" or super().begins_here(index)  # its own replica does not run

    def claim(self, index: int, point: str, step: int, part: object = None) -> bool:
        if struck_file(self.folder, index, part).exists():
            return False
        self._recorder.write(Struck(fault=index, point=point, step=step))  # first: the marker may kill us
        return super().claim(index, point, step, part)

    def evaluation_seconds(self, step: int) -> float:
        """Return how long this rank must pause in ``step`` for injected ``evaluation`` faults, which imitate
        a script that evaluates its model. Every rank of the replica pauses."""
        seconds = 0.0
        for index, fault in self.faults.items():
            if fault.kind == "evaluation" and fault.hits(self.address()) and step >= (fault.step or 0):
                if self.claim(index, "compute.launch", step, self.address()[1] or None):
                    seconds += fault.duration
        return seconds

    def stop_if_enough(self, step: int) -> None:
        """Ask the scheduler to end the job if ``step`` is beyond those that are tested."""
        if step >= self._recorder.settings.steps:
            (self.folder / ENOUGH).touch()
            time.sleep(FREEZE_S)

    def wait_for_operator(self) -> None:
        """Pause, up to ``HOLD_S``, while the simulated operator is busy, so that the job cannot end first."""
        end = time.monotonic() + HOLD_S
        while (self.folder / HOLD).exists() and time.monotonic() < end:
            time.sleep(POLL_S)

    def wait_for_zombies(self, step: int) -> None:
        """Sleep until the processes that a ``zombie`` fault froze in an earlier step wake up. Otherwise their
        replacements could finish the job first."""
        for index, fault, age_s in self.struck("zombie"):
            # The steps next to its onset may have been planned before it froze.
            if step > (fault.step or 0) + 1 and not has_acted(self.folder, index):
                time.sleep(max(0.0, fault.delay + SIGNAL_S - age_s))

    def launcher(self) -> int:
        return services.pid_of(self.folder, services.LAUNCHER) or self.parent

    def store(self) -> int | None:
        return services.pid_of(self.folder, services.STORE) or super().store()

    def node(self) -> int | None:
        """Return the process id of the ``fthsdp node`` that has started this rank, if one has."""
        return services.pid_of(self.folder, services.node_name(self.parent))

    def bad_node_file(self) -> Path:
        """Return the file that marks this rank's node as bad. Without nodes, it marks the replica."""
        return services.bad_node_file(self.folder, self.node() or f"{self.parent}-{self.address()[0]}")

    def _symptom(self) -> str:
        """Return how an injected host fault makes ranks fail here, such as "hang", or "" if there is none."""
        try:
            symptom, until = self.bad_node_file().read_text().split()
        except (FileNotFoundError, ValueError):
            return ""
        is_repaired = self.is_repaired and self.node() is None
        return "" if is_repaired or time.time() > float(until) else symptom

    def _lasts(self, kind: str) -> bool:
        return any(age_s < SUBMISSION_S and f.hits(self.address()) for _, f, age_s in self.struck(kind))


def break_host(i: Injector, fault: Written) -> None:
    symptom = "gpu_lost" if fault.kind == "gpu_broken" else fault.symptom or "uncorrectable_ecc"
    i.bad_node_file().write_text(f"{symptom} {time.time() + (fault.duration or SUBMISSION_S)}")
    i.doom_device(symptom, fault)


def repair_gpus(i: Injector, fault: Written) -> None:
    for file in i.folder.glob("job*/lost-gpus/*"):
        file.unlink(missing_ok=True)
        i.acted(fault)
    time.sleep(GROWING_S)


def kill_launcher(i: Injector, fault: Written) -> None:
    """Kill the launcher. If the scheduler started it, freeze this process and let the scheduler do that."""
    if launcher := services.pid_of(i.folder, services.LAUNCHER):
        os.kill(launcher, signal.SIGKILL)
    else:
        i.freeze(FREEZE_S)


def stop_launcher(i: Injector, fault: Written) -> None:
    """Pause the launcher for the fault's duration. Another process resumes it, since this one may die."""
    os.kill(i.launcher(), signal.SIGSTOP)
    subprocess.Popen(["sh", "-c", f"sleep {fault.duration:f}; kill -CONT {i.launcher()}"])


def lose_data_of_store(i: Injector, fault: Written) -> None:
    """Kill the store, and delete the end of its write-ahead log or all of it. A store that runs outside the
    launcher keeps its data, and only restarts."""
    from ftruntime.stores.durable import register_in
    from ftruntime.stores.wal import HEAD, each_record

    def version(log: Path) -> int:
        return head.version if (head := register_in(log.parent).head) else 0

    if (store := i.store()) is None:
        return
    os.kill(store, signal.SIGSTOP)
    for log in () if services.pid_of(i.folder, services.STORE) else i.folder.glob("job*/store/*.wal"):
        if fault.versions is None:
            log.unlink()
            continue
        wanted = max(0, version(log) - fault.versions)
        records = list(each_record(log))
        while version(log) > wanted:
            os.truncate(log, log.stat().st_size - HEAD.size - len(records.pop()))
    os.kill(store, signal.SIGKILL)


EFFECTS: Final[Effects] = {
    **effects.EFFECTS,
    # The scheduler, the operator or the probe of files carries these out.
    **dict.fromkeys(("job_killed", "all_replicas_crash"), lambda i, fault: i.freeze(FREEZE_S)),
    **dict.fromkeys(("notice", "second_submission", *OF_THE_OPERATOR), lambda i, fault: time.sleep(SIGNAL_S)),
    **dict.fromkeys(
        ("disk_full", "disk_slow", "checkpoint_damaged", "checkpoint_unreadable", "evaluation"), nothing_yet
    ),
    "config_changed": lambda i, fault: i.crash(),  # ``TrainerProbe`` edits the next life's settings
    **dict.fromkeys(("all_replicas_raise", "step_always_fails"), nothing_yet),
    "bad_node": break_host,
    "gpu_broken": break_host,
    "gpu_repaired": repair_gpus,
    "node_lost": lambda i, fault: os.kill(i.node() or os.getpid(), signal.SIGKILL),
    "drain": lambda i, fault: os.kill(i.node() or os.getpid(), signal.SIGTERM),
    "scale_down": lambda i, fault: os.kill(os.getpid(), signal.SIGTERM),
    "replica_lost_for_ever": lambda i, fault: os._exit(FOR_GOOD),
    "launcher_killed": kill_launcher,
    "launcher_down": stop_launcher,
    "store_empty": lose_data_of_store,
    "store_restored_old": lose_data_of_store,
}
