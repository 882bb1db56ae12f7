"""Prepares a process to be a rank of a rehearsal."""

from __future__ import annotations

import atexit
import multiprocessing.spawn
import os
import sys
from typing import Any

import numpy as np
import torch
from torch.distributed.checkpoint import state_dict_saver

from ftruntime.driver.process import FOR_GOOD
from ftruntime.observe import say
from ftruntime.train.trainer import Trainer

from ..gpu import install
from ..gpu.cuda_module import refused, replace
from ..gpu.machine import Machine
from .execution import RehearsedExecution
from .program import run_program
from .report import Failure, Finding, Unfold, Usage, own_rank, report
from .settings import Rehearsal


def prepare(rehearsal: Rehearsal) -> Machine:
    """Install mock GPUs here and in all processes that ``multiprocessing`` starts. Raises BuildError."""
    torch.set_num_threads(1)  # OpenMP does not survive a fork
    machine = install(
        rehearsal.gpus,
        memory_bytes=rehearsal.memory_bytes,
        compute_bytes=rehearsal.compute_bytes,
        order_seed=rehearsal.order_seed,
    )

    def found(text: str) -> None:
        say(f"rank {own_rank()}: {text}")
        report(rehearsal.folder, Finding(own_rank(), text))

    def unfold(ranks: list[int]) -> None:
        say(f"rank {own_rank()} stops: the peer of a send or recv is folded")
        report(rehearsal.folder, Unfold(ranks))
        os._exit(FOR_GOOD)

    machine.on_finding = found
    machine.on_folded_peer = unfold
    RehearsedExecution.rehearsal = rehearsal
    RehearsedExecution.machine = machine
    Trainer.execution = RehearsedExecution
    if rehearsal.folded:
        save = refused("torch.distributed.checkpoint with --fold, which lacks the shards of folded ranks,")
        replace(state_dict_saver, _save_state_dict=save)
    for_child = multiprocessing.spawn.get_preparation_data

    def with_rehearsal(name: str) -> dict[str, Any]:
        return for_child(name) | {"rehearsal": _PreparesWhenUnpickled(RehearsedExecution.rehearsal)}

    replace(multiprocessing.spawn, get_preparation_data=with_rehearsal)
    return machine


def run_rank(rehearsal: Rehearsal, machine: Machine) -> int:
    """Run the program as one rank, in a fork of the prepared process, and return its exit status."""

    def failed(text: str) -> None:
        report(rehearsal.folder, Failure(own_rank(), text))

    RehearsedExecution.rehearsal = rehearsal  # ranks may have been unfolded since ``prepare``
    machine.user_pid = (
        machine.user_pid and os.getpid()
    )  # a library that was imported early may have used CUDA
    torch.set_num_threads(1)  # renews the pool after the fork, before the threads of autograd race to do it
    # Forks would share their seeds, and hide that the program sets none.
    np.random.seed()
    torch.seed()
    stdout: Any = sys.stdout
    stdout.reconfigure(line_buffering=True, write_through=False)
    atexit.register(_report_usage, rehearsal, machine)
    return run_program(rehearsal.command, failed)


class _PreparesWhenUnpickled:
    """Installs mock GPUs in a process that ``multiprocessing`` spawns, when that process unpickles it."""

    def __init__(self, rehearsal: Rehearsal) -> None:
        self._rehearsal = rehearsal

    def __reduce__(self) -> tuple[Any, ...]:
        return _prepare_spawned, (self._rehearsal,)


def _prepare_spawned(rehearsal: Rehearsal) -> None:
    atexit.register(_report_usage, rehearsal, prepare(rehearsal))


def _report_usage(rehearsal: Rehearsal, machine: Machine) -> None:
    peak = max(allocator.peak_bytes for allocator in machine.allocators)
    if os.path.isdir(rehearsal.folder):
        report(
            rehearsal.folder,
            Usage(own_rank(), peak, machine.model.memory_bytes, machine.computed, machine.skipped),
        )
