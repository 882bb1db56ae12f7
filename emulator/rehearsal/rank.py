"""Prepares a process to be a rank of a rehearsal.

A child process imports this module while it is still importing torch, perhaps on behalf of the ``Trainer``.
So the runtime's modules that need torch are imported late.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import pickle
import signal
import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import torch

from ftruntime.observe import say

from ..gpu import install
from ..gpu.compilers import note_uncompiled
from ..gpu.cuda_module import refused, replace
from ..gpu.machine import Machine
from ..gpu.models import VISIBLE_DEVICES
from .deepspeed_adam import adapt_deepspeed
from .program import is_python, run_program
from .report import Failure, Finding, Substitute, Unfold, Usage, own_rank, report
from .settings import Rehearsal
from .step_time import save_recording


def prepare(rehearsal: Rehearsal) -> Machine:
    """Install mock GPUs in this process, and adapt the ``Trainer`` to them. Raises BuildError."""
    machine = _install(rehearsal)
    _adapt_trainer(rehearsal, machine)
    return machine


def prepare_child(settings_file: str) -> Callable[[], None]:
    """Install mock GPUs in a Python that the program has started, which has just imported torch.

    Returns the function that adapts the ``Trainer``, to be called once that has been imported.
    """
    rehearsal = pickle.loads(Path(settings_file).read_bytes())
    visible = os.environ.get(VISIBLE_DEVICES)
    machine = _install(rehearsal)
    if visible is not None:  # the program has chosen them for this child
        os.environ[VISIBLE_DEVICES] = visible
    print_error = sys.excepthook

    def failed(kind: type[BaseException], error: BaseException, traceback: Any) -> None:
        report(rehearsal.folder, Failure(own_rank(), f"{kind.__name__}: {error}"))
        print_error(kind, error, traceback)

    sys.excepthook = failed
    atexit.register(_report_usage, rehearsal, machine)
    return partial(_adapt_trainer, rehearsal, machine)


def _install(rehearsal: Rehearsal) -> Machine:
    torch.set_num_threads(1)  # OpenMP does not survive a fork
    machine = install(
        rehearsal.gpus,
        memory_bytes=rehearsal.memory_bytes,
        compute_bytes=rehearsal.compute_bytes,
        order_seed=rehearsal.order_seed,
        eager=rehearsal.eager,
    )

    def ignores(text: str) -> bool:
        if ignored := next((part for part in rehearsal.ignored_races if part in text), None):
            machine.substitute("race check", f"races that mention {ignored} were ignored")
        return bool(ignored)

    def found(text: str) -> None:
        say(f"rank {own_rank()}: {text}")
        report(rehearsal.folder, Finding(own_rank(), text))

    def unfold(ranks: list[int]) -> None:
        say(f"rank {own_rank()} stops: the peer of a send or recv is folded")
        report(rehearsal.folder, Unfold(ranks))
        os._exit(import_module("ftruntime.driver.process").FOR_GOOD)

    def stepped(steps: int) -> None:
        if rehearsal.steps and steps >= rehearsal.steps:
            machine.substitute("the rest of the program", f"not run, because of --steps {rehearsal.steps}")
            raise SystemExit(0)

    adapt_deepspeed(machine)
    machine.recorder.on_step = stepped
    machine.recorder.on_full = partial(_save_recording, rehearsal, machine)
    machine.ignores, machine.on_finding = ignores, found
    machine.on_folded_peer = unfold
    machine.on_substitute = lambda part, instead: report(rehearsal.folder, Substitute(part, instead))
    if rehearsal.folded:
        save = refused("torch.distributed.checkpoint with --fold, which lacks the shards of folded ranks,")
        replace(import_module("torch.distributed.checkpoint.state_dict_saver"), _save_state_dict=save)
    return machine


def _adapt_trainer(rehearsal: Rehearsal, machine: Machine) -> None:
    from ftruntime.train.job import Job

    from .execution import RehearsedExecution

    RehearsedExecution.rehearsal = rehearsal
    RehearsedExecution.machine = machine
    Job.execution = RehearsedExecution


def run_rank(rehearsal: Rehearsal, machine: Machine) -> int:
    """Run the program as one rank, in a fork of the prepared process, and return its exit status."""

    def failed(text: str) -> None:
        report(rehearsal.folder, Failure(own_rank(), text))

    if not is_python(rehearsal.command):
        _become(rehearsal.command)
    _adapt_trainer(rehearsal, machine)  # ranks may have been unfolded since ``prepare``
    if machine.user_pid:  # a library that was imported early has used CUDA
        machine.user_pid = os.getpid()
    torch.set_num_threads(1)  # renews the pool after the fork, before the threads of autograd race to do it
    # Forks would share their seeds, and hide that the program sets none.
    np.random.seed()
    torch.seed()
    stdout: Any = sys.stdout
    stdout.reconfigure(line_buffering=True, write_through=False)
    atexit.register(_report_usage, rehearsal, machine)
    return run_program(rehearsal.command, failed)


def _become(command: tuple[str, ...]) -> None:
    """Replace this process by a launcher or a shell script, whose children inherit the mock."""
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, and a shell's pipes need it
    if not os.path.isfile(command[0]):
        os.execvp(command[0], command)
    with contextlib.suppress(OSError):  # it may lack the permission, or a first line that names its shell
        os.execv(command[0], command)
    os.execvp("bash", ["bash", *command])


def _report_usage(rehearsal: Rehearsal, machine: Machine) -> None:
    used = [(device, found) for device, found in enumerate(machine.allocators) if found.peak_bytes]
    fullest = max(machine.allocators, key=lambda allocator: allocator.peak_bytes)
    usage = Usage(
        rank=own_rank(),
        peak_bytes=fullest.peak_bytes,
        capacity_bytes=machine.model.memory_bytes,
        computed=machine.computed,
        skipped=machine.skipped,
        reserved_bytes={machine.gpu_name(device): found.peak_reserved_bytes for device, found in used},
        peak_by_purpose=fullest.peak_by_purpose(),
        communicators=len(machine.communicators),
    )
    if os.path.isdir(rehearsal.folder):
        note_uncompiled(machine)
        report(rehearsal.folder, usage)
        _save_recording(rehearsal, machine)


def _save_recording(rehearsal: Rehearsal, machine: Machine) -> None:
    job = "/".join(
        os.getenv(name, "") for name in ("FTHSDP_LIFE", "FTHSDP_REPLICA", "WORLD_SIZE", "MASTER_PORT")
    )
    recording = machine.recorder.take(job, int(os.getenv("RANK", "0")))
    if recording.steps and os.path.isdir(rehearsal.folder):
        save_recording(rehearsal.folder, recording)
