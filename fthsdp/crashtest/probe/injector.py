"""Injects the faults that begin in this process, when it reaches their step and point."""

from __future__ import annotations

import ctypes
import os
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import msgspec
import torch

from emulator.rehearsal.faults import DEVICE_ERRORS, point_of, struck_file
from faultinject import kind_of
from faultinject import vocabulary as v

from .. import services
from ..log import TestFault, is_for_driver
from ..records import ENOUGH, HOLD, REPAIRED, START, Reached, Struck
from .recorder import Recorder

KILLS: Final = v.JobKilled | v.LauncherKilled | v.AllReplicasCrash  # the scheduler carries these out
FREEZE_S: Final = 600.0  # a frozen process is killed long before
HOLD_S: Final = 4.0  # for which one step waits for an operator
GROWING_S: Final = 1.5  # for the launcher to notice a repaired GPU
POLL_S: Final = 0.05
SIGNAL_S: Final = 0.3  # for the scheduler to see a notice, so that a fast job does not outrun it


class Injector:
    """Strikes each fault once in a run. A marker file tells the other processes, and later ones, of it."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self.faults = dict(enumerate(msgspec.convert(recorder.settings.faults, list[TestFault])))
        self._reached: set[tuple[str, int]] = set()
        self._device_fault = ""

    def start(self) -> None:
        """Inject the faults that are due when a rank is started. Raises the error of a bad node."""
        if "FTHSDP_REPLICA" not in os.environ:
            return
        for index, fault in self.due(START, 0):
            if self._claim(index, START, 0):
                self._strike(fault)
        is_repaired = (self._recorder.folder / REPAIRED).exists() and self._node() is None
        if self._bad_node_file().exists() and not is_repaired:
            raise torch.AcceleratorError(f"{DEVICE_ERRORS['uncorrectable_ecc']} (injected)")

    def reached(self, point: str, step: int, operation: int = 0) -> None:
        """Inject the faults that are due here. All are marked before one of them can end the process."""
        if not (self.faults or operation) and (point, step) not in self._reached:
            self._reached.add((point, step))
            self._recorder.write(Reached(point=point, step=step))
        due = self.due(point, step, operation)
        for fault in [fault for index, fault in due if self._claim(index, point, step)]:
            self._strike(fault)

    def due(self, point: str, step: int, operation: int = 0) -> Iterator[tuple[int, TestFault]]:
        """Yield the faults that would strike this process at the point, with their indices.

        operation: the number of a file operation in its step, at which only faults that name it strike
        """
        for index, fault in self.faults.items():
            by_driver = is_for_driver(fault) or isinstance(fault, v.Evaluation)
            if getattr(fault, "operation", 0) != operation:
                continue
            if point_of(fault) == point and step >= (fault.step or 0) and not by_driver:
                if self._hits(fault) and not struck_file(self._recorder.folder, index).exists():
                    yield index, fault

    def active(self, kind: str) -> list[Any]:
        """Return the faults of a kind that hit this process and whose duration is not over."""
        found = []
        for index, fault in self.faults.items():
            marker = struck_file(self._recorder.folder, index)
            if kind_of(fault) == kind and self._hits(fault) and marker.exists():
                if time.time() < marker.stat().st_mtime + getattr(fault, "duration", 0.0):
                    found.append(fault)
        return found

    def evaluation_seconds(self, step: int) -> float:
        """Return the length of the evaluations that are due in this step, at every rank of a replica."""
        seconds = 0.0
        for index, fault in self.faults.items():
            if isinstance(fault, v.Evaluation) and self._hits(fault) and step >= (fault.step or 0):
                if self._claim(index, "compute.launch", step, self._recorder.address()[1] or None):
                    seconds += fault.duration
        return seconds

    def fail_device(self) -> None:
        """Called at each forward pass: raise the error of a GPU that has failed, or hang."""
        if self._device_fault == "hang":
            threading.Event().wait()
        if kind := self._device_fault:
            self._device_fault = ""
            error = torch.OutOfMemoryError if kind == "out_of_memory" else torch.AcceleratorError
            raise error(f"{DEVICE_ERRORS[kind]} (injected)")

    def stop_if_enough(self, step: int) -> None:
        """Ask the scheduler to end the job if ``step`` is beyond those that are tested."""
        if step >= self._recorder.settings.steps:
            (self._recorder.folder / ENOUGH).touch()
            time.sleep(FREEZE_S)

    def wait_for_operator(self) -> None:
        """Wait for a while if an operator is at work, because a test's job would otherwise end too soon."""
        end = time.monotonic() + HOLD_S
        while (self._recorder.folder / HOLD).exists() and time.monotonic() < end:
            time.sleep(POLL_S)

    def _node(self) -> int | None:
        """Return the process id of the ``fthsdp node`` that has started this rank, if one has."""
        return services.pid_of(self._recorder.folder, services.node_name(os.getppid()))

    def _bad_node_file(self) -> Path:
        """Without nodes, the GPUs of one replica under one launcher stand for a node."""
        node = self._node() or f"{os.getppid()}-{self._recorder.address()[0]}"
        return self._recorder.folder / f"bad-node-{node}"

    def _hits(self, fault: TestFault) -> bool:
        name, value = fault.target()
        address = self._recorder.address()
        return bool(value == address if name == "rank" else name != "replica" or value == address[0])

    def _claim(self, index: int, point: str, step: int, part: int | None = None) -> bool:
        marker = struck_file(self._recorder.folder, index, part)
        if marker.exists():
            return False
        self._recorder.write(Struck(fault=index, point=point, step=step))  # first: the marker may kill us
        try:
            marker.touch(exist_ok=False)
        except FileExistsError:
            return False
        return True

    def _strike(self, fault: TestFault) -> None:
        folder = self._recorder.folder
        if isinstance(fault, v.BadNode):
            self._bad_node_file().touch()
            self._device_fault = "uncorrectable_ecc"
        elif isinstance(fault, v.Crash):
            os.kill(os.getpid(), signal.SIGKILL)
        elif isinstance(fault, v.NodeLost | v.Drain):
            os.kill(
                self._node() or os.getpid(), signal.SIGTERM if isinstance(fault, v.Drain) else signal.SIGKILL
            )
        elif isinstance(fault, v.LauncherKilled) and (launcher := services.pid_of(folder, services.LAUNCHER)):
            os.kill(launcher, signal.SIGKILL)
        elif isinstance(fault, v.StoreEmpty):
            services.kill_store(folder, loses_data=True)
        elif isinstance(fault, v.GpuRepaired):
            for file in folder.glob("job*/lost-gpus/*"):
                file.unlink(missing_ok=True)
            time.sleep(GROWING_S)
        elif isinstance(fault, v.Pause):
            _freeze(fault.duration)
        elif isinstance(fault, KILLS):
            _freeze(FREEZE_S)
        elif isinstance(fault, v.Notice | v.SecondSubmission | v.Order | v.LivePage):
            time.sleep(SIGNAL_S)
        elif kind_of(fault) in ("hang", *DEVICE_ERRORS):
            self._device_fault = kind_of(fault)


def _freeze(seconds: float) -> None:
    """Stop every Python thread, by sleeping in a call that keeps the interpreter lock."""
    end = time.monotonic() + seconds
    while (left := end - time.monotonic()) > 0:  # a signal ends the call early
        ctypes.PyDLL(None).poll(None, 0, 1 + int(1000 * left))
