"""The hook of a crash test (``ftruntime.launch.hook``): it installs the probes in a process of the job."""

from __future__ import annotations

import atexit
import functools
import os
import sys
import weakref
from typing import Any

from ftruntime.system.after_import import when_imported

from ..records import Raced, probe_settings
from .alignment import Alignment, align_trainer
from .files import FileProbe
from .injector import Injector
from .own_errors import guarded, record_failure
from .recorder import Recorder
from .torchft import TorchftProbe
from .training import TrainingProbe, wrap

ALL_VALUES = 1 << 62  # bytes up to which a mock GPU computes a tensor


def prepare() -> None:
    """Install the mock GPUs once for all ranks that this process forks. Each installs its own probes."""
    # A new interpreter has yet to import the script's libraries, which see no GPU then in any other run.
    has_libraries = "ftruntime.train.trainer" in sys.modules
    if has_libraries and (settings := probe_settings()) is not None and settings.mock_gpu:
        guarded(_mock_gpus)(settings.mock_gpu)


def import_for_mock_gpus() -> None:
    """Import in a fork server what each rank would otherwise import: the mock, and FTAR with nixl."""
    from emulator.gpu import installation  # noqa: F401

    if _has_ftar():
        from emulator.dry_run.mock_ftar import import_transport

        import_transport()


def _has_ftar() -> bool:
    from ftruntime.ftar import backends

    return not (backends.missing_modules("ftar") or backends.ucx_conflict())


def _mock_gpus(gpus: str) -> Any:
    from emulator import gpu
    from emulator.gpu.models import VISIBLE_DEVICES

    os.environ.pop(VISIBLE_DEVICES, None)  # it names this machine's own GPUs, also in a fork
    return gpu.installed() or gpu.install(gpus, compute_bytes=ALL_VALUES, eager=True)


def enter(is_fork: bool) -> None:
    """Observe this process, and inject the faults that are due at its start."""
    if is_fork:
        sys.modules["torch"].set_num_threads(int(os.environ["OMP_NUM_THREADS"]))
        stdout: Any = sys.stdout
        stdout.reconfigure(line_buffering=True)
    if (injector := guarded(install)()) and "RANK" in os.environ:  # torchrun's agent has none
        injector.start()


@functools.cache
def install() -> Injector | None:
    """Observe this process and those that it forks, if it belongs to a crash test. Returns its injector."""
    if (settings := probe_settings()) is None:
        return None
    recorder = Recorder(settings)
    if settings.mock_gpu:
        from emulator.gpu.own_errors import own_error

        machine = _mock_gpus(settings.mock_gpu)
        atexit.register(lambda: record_failure(own_error(machine, getattr(sys, "last_value", None))))
        machine.on_race = lambda race: recorder.write(Raced(text=str(race)))
        machine.on_skip = lambda name: recorder.leave_out(
            f"the kernel {name}, for which mock GPUs compute no numbers, so placeholders were compared"
        )
    injector = Injector(recorder)
    training = TrainingProbe(recorder, injector)
    files = FileProbe(recorder, injector, training)
    training.install()
    files.install()
    if settings.aligned:
        Alignment(training).install()

    def observe_trainer() -> None:
        from .trainer import TrainerProbe

        if settings.mock_gpu:
            _sum_on_mock_gpus()
            _spare_withdrawn_buckets()
        TrainerProbe(recorder, injector, training).install()
        if settings.aligned:
            align_trainer()

    when_imported("ftruntime.train.job", guarded(observe_trainer))
    torchft = TorchftProbe(recorder, training)
    when_imported("torchft.manager", lambda: torchft.install(sys.modules["torchft.manager"].Manager))
    return injector


def _spare_withdrawn_buckets() -> None:
    """Tell the mock when buckets are filled again under an all-reduce whose result is discarded."""
    from emulator import gpu
    from ftruntime.train.loop.body import Body

    def create(original: Any, body: Body, *arguments: Any) -> None:
        original(body, *arguments)
        gradients = weakref.ref(body.gradients)  # the machine outlives the model
        if machine := gpu.installed():
            machine.is_withdrawn = lambda: (found := gradients()) is not None and found.is_stale

    wrap(Body, "__init__", create)


def _sum_on_mock_gpus() -> None:
    """Set up the FTAR all-reduce on the mock GPUs. Without them or its libraries, default to ``nccl``."""
    from emulator import gpu
    from ftruntime.ftar import backends

    machine = gpu.installed()
    if machine is None or not _has_ftar():
        os.environ.setdefault("FTHSDP_SUMS", "nccl")
        return
    from emulator.dry_run.mock_ftar import MockPlatform

    backends.platform = MockPlatform(machine)
