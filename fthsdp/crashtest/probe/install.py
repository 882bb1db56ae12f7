"""Installs the probes in a process of the tested job, once torch is imported."""

from __future__ import annotations

import functools
import os
import sys
from pathlib import Path

import msgspec

from ..records import SETTINGS_VARIABLE, ProbeSettings
from .alignment import align_loaders, align_trainer
from .files import FileProbe
from .imports import when_imported
from .injector import Injector
from .recorder import Recorder
from .training import TrainingProbe, wrap

ALL_VALUES = 1 << 62  # bytes up to which a mock GPU computes a tensor


@functools.cache
def install() -> None:
    """Observe this process and those that it forks, if it belongs to a crash test."""
    if not (file := os.environ.get(SETTINGS_VARIABLE)):
        return
    settings = msgspec.json.decode(Path(file).read_bytes(), type=ProbeSettings)
    if settings.mock_gpu:
        from emulator import gpu

        if gpu.installed() is None:
            gpu.install(settings.mock_gpu, compute_bytes=ALL_VALUES)
    recorder = Recorder(settings)
    injector = Injector(recorder)
    training = TrainingProbe(recorder, injector)
    files = FileProbe(recorder, injector, training)
    training.install()
    files.install()
    if settings.aligned:
        align_loaders()

    def observe_trainer() -> None:
        from .trainer import TrainerProbe

        TrainerProbe(recorder, injector, training, files).install()
        if settings.aligned:
            align_trainer()

    when_imported("ftruntime.train.job", observe_trainer)
    when_imported(
        "torchft.manager", lambda: wrap(sys.modules["torchft.manager"].Manager, "__init__", _refuse)
    )


def _refuse(*unused: object, **more: object) -> None:
    raise RuntimeError("the crash test cannot tell which samples a job with torchft has trained")
