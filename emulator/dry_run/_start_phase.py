"""Notes what a starting rank is busy with, so that the progress can name what takes the time."""

import contextlib
import enum
import os
import sys
import threading
import traceback
from collections.abc import Collection
from pathlib import Path
from typing import Final

FILES: Final = "lives/phase-"
SAMPLE_S: Final = 0.25
_FEEDS: Final = os.path.join("ftruntime", "train", "feeds", "")
_TRAINER: Final = os.path.join("ftruntime", "train", "job.py")


class Phase(enum.StrEnum):
    """A part of a rank's start. Ranks in a later one may only be waiting for a rank in an earlier one."""

    IMPORTS = "imports"
    SCRIPT = "the script's set-up"
    DATA = "the data loaders"
    TRAINER = "the Trainer's set-up"
    WARM_UP = "the warm-up pass"
    JOINING = "joining the job"
    FIRST_STEP = "the first step"
    STARTED = ""


class PhaseNote:
    """Keeps this rank's phase in a file, from ``follow`` on.

    A script does not say where its imports or its set-up end, so a thread looks at its stack until ``enter``.
    """

    def __init__(self) -> None:
        self._file: Path | None = None
        self._phase: Phase | None = None
        self._is_told = threading.Event()
        self._sampler: threading.Thread | None = None

    def follow(self, folder: Path, replica: int, position: int) -> None:
        self._file = folder / f"{FILES}{replica}-{position}"
        self._write(Phase.IMPORTS)
        # A thread that was made before the rank's fork would count as ended, and ``join`` would not wait.
        self._sampler = threading.Thread(target=self._sample, name="fthsdp-start-phase", daemon=True)
        self._sampler.start()

    def enter(self, phase: Phase) -> None:
        self._is_told.set()
        if self._sampler is not None:
            self._sampler.join()
        if self._phase is not Phase.STARTED:
            self._write(phase)

    def _sample(self) -> None:
        while not self._is_told.wait(SAMPLE_S):
            self._write(_phase_of_main_thread())

    def _write(self, phase: Phase) -> None:
        if self._file is not None and phase is not self._phase:
            self._phase = phase
            with contextlib.suppress(OSError):  # the disk may be full
                self._file.write_text(phase.name)


own_phase: Final = PhaseNote()


def _phase_of_main_thread() -> Phase:
    innermost = sys._current_frames().get(threading.main_thread().ident or 0)
    files = [frame.f_code.co_filename for frame, _ in traceback.walk_stack(innermost)]
    for at, file in enumerate(files):
        if file.endswith(_TRAINER):
            return Phase.DATA if any(_FEEDS in inner for inner in files[:at]) else Phase.TRAINER
    return Phase.IMPORTS if any(file.startswith("<frozen importlib") for file in files) else Phase.SCRIPT


def slowest_phase(folder: Path, replicas: Collection[int], processes: int = 0) -> Phase:
    """Return the earliest phase of any rank of ``replicas``. If fewer than ``processes`` have noted one, the
    others have not been forked yet, because their libraries are being imported."""
    files = [file for file in folder.glob(f"{FILES}*") if int(file.name.split("-")[1]) in replicas]
    if len(files) < processes:
        return Phase.IMPORTS
    names = set()
    for file in files:
        with contextlib.suppress(OSError):
            names.add(file.read_text())
    return next((phase for phase in Phase if phase.name in names), Phase.STARTED)
