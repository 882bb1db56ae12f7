"""Makes DataLoader worker processes live exactly as long as the rank that started them."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from functools import partial

from torch.utils.data import DataLoader

_PARENT_POLL_SECONDS = 0.2


def tie_workers(loader: object) -> None:
    """Make the worker processes of ``loader``, if it has any, run ``start_worker`` when they start."""
    if isinstance(loader, DataLoader) and loader.num_workers:
        loader.worker_init_fn = partial(start_worker, loader.worker_init_fn)


def start_worker(worker_init_fn: Callable[[int], None] | None, worker: int) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    threading.Thread(target=_exit_with_parent, args=(os.getppid(),), daemon=True).start()
    if worker_init_fn is not None:
        worker_init_fn(worker)


def _exit_with_parent(parent: int) -> None:
    """Exit when the parent rank dies or sends SIGTERM, and ignore SIGTERM from any other process.

    A scheduler sends its notice to all processes, but the rank needs data until it has saved a checkpoint. A
    worker that outlived its rank would keep the rank's sockets open.
    """
    while os.getppid() == parent:
        received = signal.sigtimedwait({signal.SIGTERM}, _PARENT_POLL_SECONDS)
        if received is not None and received.si_pid == parent:
            break
    os._exit(0)
