"""Decides which faults are due in one real process, and injects each fault once in a run.

All processes of a run get the same faults. The process that starts a fault creates a marker file, which tells
other and later processes that the fault has *struck*, and when. Many faults then wait for an occasion, such
as a message to delay, and the job may end first. So a second marker records that the fault has *acted*.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import operator
import os
import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache, partial
from pathlib import Path
from typing import Any, Final

START: Final = "launcher.start"  # the point at which a rank's process begins
# These begin the names of the points that a new process reaches before it has the job's state.
STATELESS: Final = (START, "store.register", "start.", "fetch.", "restore.", "install.")
HOST_RANKS: Final = 8  # as a schedule counts them
PHASE_POINTS: Final = {
    "plan": "compute.launch",
    "forward": "compute.launch",
    "backward": "compute.bucket",
    "ftar": "compute.bucket",
    "vote": "round.reduced",
    "commit": "round.measured",
    "apply": "apply.begin",
    "fetch": "fetch.ask",
    "join": "install.begin",
}
DEVICE_ERRORS: Final = {
    "gpu_lost": "CUDA error: unspecified launch failure",
    "uncorrectable_ecc": "CUDA error: uncorrectable ECC error encountered",
    "out_of_memory": "CUDA out of memory",
}


class Written(dict[str, Any]):
    """Holds a fault's JSON fields, and offers them as attributes. A missing field reads as None."""

    def __getattr__(self, name: str) -> Any:
        return self.get(name)

    def hits(self, address: tuple[int, int]) -> bool:
        """Return whether the fault targets ``address``. It checks only ``rank``, ``host`` and ``replica``."""
        if self.rank:
            return tuple(self.rank) == address
        if self.host:
            return tuple(self.host) == (address[0], address[1] // HOST_RANKS)
        return self.replica in (None, address[0])


Effects = Mapping[str, Callable[[Any, Written], object]]  # by kind; each gets the injector and the fault


def struck_file(folder: Path, index: int, part: object = None) -> Path:
    """Return the marker file that says that fault ``index`` has struck. A fault that strikes several times,
    such as once in each replica, has a file for each ``part``."""
    return folder / "lives" / f"fault-{index}-{'all' if part is None else part}"


@cache
def _marker_of(folder: Path, index: int) -> bytes:
    return bytes(struck_file(folder, index))


def acted_file(folder: Path, index: int) -> Path:
    """Return the marker file which records that fault ``index`` has affected the job. It is needed for faults
    that take effect later than they are triggered."""
    return struck_file(folder, index, "acted")


def has_acted(folder: Path, index: int) -> bool:
    """Return whether the marker exists, and is not that of a zombie which has yet to wake."""
    marker = acted_file(folder, index)
    return marker.exists() and marker.read_bytes() != b"\0"


class Injector:
    """Injects faults into one process of the run in ``folder``. ``effects`` carries out each kind of fault,
    and ``address`` returns the process's (replica, position).

    started_s:  the time on the monotonic clock from which the ``at`` of a fault counts
    parent:     the process that has started this one, which is its launcher or its node
    """

    def __init__(
        self,
        faults: Iterable[Mapping[str, Any]],
        folder: Path,
        address: Callable[[], tuple[int, int]],
        effects: Effects,
        started_s: float = 0.0,
    ) -> None:
        self.faults = dict(enumerate(map(Written, faults)))
        self.folder = folder
        self.address = address
        self.parent = os.getppid()
        self.stand_in = 0  # its process id, if this rank has one
        self.started_s = started_s
        self._effects = effects
        self._device_fault = ""
        self._doomed_by: Written | None = None
        self._unarmed = {index for index, fault in self.faults.items() if _waits_for_job(fault)}

    # -- onset ---------------------------------------------------------------------------------

    def reached(self, point: str, step: int, operation: int = 0) -> None:
        """Inject the faults that are due at ``point`` of ``step``. All are first recorded as injected,
        because one of them may end the process."""
        self._arm(step)
        due = self.due(point, step, operation)
        for fault in [fault for index, fault in due if self.claim(index, point, step, self.part(index))]:
            self._effects[fault.kind](self, fault)

    def _move(self, index: int, step: int | None, point: str | None) -> None:
        self.faults[index].update(step=step, point=point)
        if _waits_for_job(self.faults[index]):
            self._unarmed.add(index)

    def _arm(self, step: int) -> None:
        """Tell later processes that the job has reached the step of a fault in a start or a recovery. They
        count from 0 until they have a state."""
        for index in [index for index in self._unarmed if index in self.faults]:
            if step >= self.faults[index].step:
                struck_file(self.folder, index, "armed").touch()
                self._unarmed.discard(index)

    def _has_reached(self, index: int, step: int) -> bool:
        fault = self.faults[index]
        if step >= (fault.step or 0):
            return True
        return _waits_for_job(fault) and struck_file(self.folder, index, "armed").exists()

    def due(self, point: str, step: int, operation: int = 0) -> Iterator[tuple[int, Written]]:
        """Yield the faults that would strike this process at ``point``, with their indices.

        A fault with a time is due at the first point after that time. ``operation`` is the number of the
        current file operation in the step, and must equal the fault's ``operation`` (0 if it has none).
        """
        for index, fault in self.faults.items():
            if (at_s := fault.get("at")) is not None:
                is_due = point != START and time.monotonic() >= self.started_s + at_s
            else:
                own_point = PHASE_POINTS.get(fault.get("phase", ""), fault.get("point"))
                is_due = point == own_point and self._has_reached(index, step)
            if is_due and (fault.operation or 0) == operation and self.begins_here(index):
                if not struck_file(self.folder, index, self.part(index)).exists():
                    yield index, fault

    def begins_here(self, index: int) -> bool:
        return self.faults[index].hits(self.address())

    def part(self, index: int) -> int | None:
        """Return None if fault ``index`` strikes once in the whole job. If it strikes once in each part of
        the job, such as a replica, return the number of this process's part."""
        return None

    def claim(self, index: int, point: str, step: int, part: object = None) -> bool:
        """Create the file that marks fault ``index`` as injected. Return whether this process was first."""
        try:
            struck_file(self.folder, index, part).touch(exist_ok=False)
        except FileExistsError:
            return False
        return True

    # -- faults that last ----------------------------------------------------------------------

    def struck(self, kind: str) -> Iterator[tuple[int, Written, float]]:
        """Yield (index, fault, age in seconds) for each fault of ``kind`` that any process has injected."""
        for index, fault in self.faults.items():
            if fault["kind"] == kind:  # for each message, and an attribute would take ten times as long
                with contextlib.suppress(FileNotFoundError):
                    yield index, fault, time.time() - os.stat(_marker_of(self.folder, index)).st_mtime

    def active(self, kind: str) -> list[Written]:
        """Return the faults of a kind that hit this process and whose duration is not over. This marks them
        as having acted, so call it only where their effect is applied."""
        lasting = (fault for _, fault, age_s in self.struck(kind) if age_s < fault.duration)
        found = [fault for fault in lasting if fault.hits(self.address())]
        for fault in found:
            self.acted(fault)
        return found

    def take(self, kind: str, address: tuple[int, int] | None = None, acts: bool = True) -> Written | None:
        """Claim and return a fault of ``kind`` that has begun at this rank, or at ``address``, but has yet to
        take effect. Return None if there is none. A fault can be claimed ``count`` times in a run.

        acts: whether to mark it as having acted, because the caller carries it out at once
        """
        for index, fault, _ in self.struck(kind):
            for number in range(fault.count or 1) if fault.hits(address or self.address()) else ():
                with contextlib.suppress(FileExistsError):
                    struck_file(self.folder, index, f"taken-{number}").touch(exist_ok=False)
                    if acts:
                        self.acted(fault)
                    return fault
        return None

    def acted(self, fault: Written) -> None:
        """Record in a marker file that ``fault`` has actually affected the job, and was not just
        triggered."""
        acted_file(self.folder, self.index_of(fault)).touch()

    def index_of(self, fault: Written) -> int:
        return next(index for index, each in self.faults.items() if each is fault)

    # -- this process --------------------------------------------------------------------------

    def crash(self) -> None:
        os.kill(os.getpid(), signal.SIGKILL)

    def freeze(self, seconds: float, *on_waking: Callable[[], object]) -> None:
        """Stop every Python thread of this process for ``seconds``, in a C function that keeps the
        interpreter lock. Then call the C functions ``on_waking``."""
        libc = ctypes.PyDLL(None)
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0:  # a signal ends the call early
            sleep = partial(libc.poll, None, 0, 1 + int(1000 * left))
            # No Python runs between these calls. If any did, another thread could end the process there.
            # A tested job's Python may be 3.10, which lacks ``operator.call``.
            list(map(operator.methodcaller("__call__"), [sleep, *on_waking]))

    def freeze_as_zombie(self, fault: Written) -> None:
        """Freeze this process for the delay of ``fault``, and mark the fault as having acted when it wakes.

        The mark is written before any other thread runs again. It is not written before the freeze, because a
        zombie that never wakes is just a crash.
        """
        marker = acted_file(self.folder, self.index_of(fault))
        (draft := marker.with_suffix(".draft")).write_bytes(b"\0")
        # A call through ctypes would run the audit hooks first, and any other call would release the lock.
        with draft.replace(marker).open("r+b") as file, mmap.mmap(file.fileno(), 1) as mark:
            self.freeze(fault.delay, partial(mark.__setitem__, 0, 1))

    def doom_device(self, kind: str, fault: Written | None = None) -> None:
        """Make the device hang, or fail with one of ``DEVICE_ERRORS``, when it is next used. At that moment
        ``fault`` is marked as having acted."""
        self._device_fault = kind
        self._doomed_by = fault or self._doomed_by

    def fail_device(self) -> None:
        """Hang or raise the error that ``doom_device`` has set, if any. Called at each use of the device."""
        if self._device_fault and self._doomed_by:
            self.acted(self._doomed_by)
        if self._device_fault == "hang":
            threading.Event().wait()
        if kind := self._device_fault:
            import torch

            if kind == "out_of_memory":  # the other errors stay, as CUDA's do
                self._device_fault = ""
            lost = getattr(torch, "AcceleratorError", RuntimeError)  # it came with torch 2.8
            error = torch.OutOfMemoryError if kind == "out_of_memory" else lost
            raise error(f"{DEVICE_ERRORS[kind]} (injected)")

    def launcher(self) -> int:
        """Return the process id of the job's launcher."""
        return self.parent

    def store(self) -> int | None:
        """Return the process id of the job's store, if it runs."""
        return store_of(self.launcher())


def _waits_for_job(fault: Written) -> bool:
    point = PHASE_POINTS.get(fault.get("phase", ""), fault.point or "")
    return bool(fault.step) and point.startswith(STATELESS)


def store_of(launcher: int) -> int | None:
    """Return the id of the store's process that the process ``launcher`` has started, if it runs."""
    import psutil

    with contextlib.suppress(psutil.NoSuchProcess):
        for child in psutil.Process(launcher).children():
            with contextlib.suppress(psutil.NoSuchProcess):
                if "ftruntime.stores.serve" in child.cmdline():
                    return int(child.pid)
    return None
