"""Starts DataLoader workers as children of their rank, which live exactly as long as it does.

Python's default, a fork server, would end at a scheduler's SIGTERM, and torch would then take the workers
for dead. It also shares the dataset's tensors between the workers. So they are forks, unless the script asks
for new processes.
"""

import contextlib
import multiprocessing
import os
import signal
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import psutil
from torch.utils.data import DataLoader

_RANK_POLL_SECONDS = 0.2


def tie_workers(loader: object) -> None:
    """Make the worker processes of ``loader``, if it has any, end with this process."""
    if (inner := inner_loader(loader)) is not None:
        loader = inner
    if isinstance(loader, DataLoader) and loader.num_workers:
        loader.worker_init_fn = tied(loader.worker_init_fn)
        loader.multiprocessing_context = start_method(loader)


def start_method(loader: DataLoader[Any]) -> str:
    """Return "spawn" if the script wants the workers of ``loader`` to be new processes, and else "fork"."""
    if (context := loader.multiprocessing_context) is not None:
        return "fork" if context.get_start_method() == "fork" else "spawn"
    return "spawn" if multiprocessing.get_start_method(allow_none=True) == "spawn" else "fork"


def inner_loader(data: object) -> DataLoader[Any] | None:
    """Return the DataLoader with which the pipeline of WebDataset's ``WebLoader`` begins, or else None."""
    stages = getattr(data, "pipeline", None)
    if isinstance(stages, list) and stages and isinstance(stages[0], DataLoader):
        return stages[0]
    return None


def tied(worker_init_fn: Callable[[int], None] | None) -> Callable[[int], None]:
    """Return a ``worker_init_fn`` that ties the worker to this process, and then calls the given one."""
    return partial(_start_worker, os.getpid(), worker_init_fn)


def _start_worker(rank_pid: int, worker_init_fn: Callable[[int], None] | None, worker: int) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    threading.Thread(target=_exit_with_rank, args=(rank_pid,), daemon=True).start()
    if worker_init_fn is not None:
        worker_init_fn(worker)


def _exit_with_rank(rank_pid: int) -> None:
    """Exit when the rank dies or sends SIGTERM, and ignore SIGTERM from any other process.

    A scheduler sends its notice to all processes, but the rank needs data until it has saved a checkpoint. A
    worker that outlived its rank would keep the rank's sockets open.
    """
    with contextlib.suppress(psutil.NoSuchProcess):
        rank = psutil.Process(rank_pid)
        while rank.is_running() and rank.status() != psutil.STATUS_ZOMBIE:
            received = signal.sigtimedwait({signal.SIGTERM}, _RANK_POLL_SECONDS)
            if received is not None and received.si_pid == rank_pid:
                break
    os._exit(0)
