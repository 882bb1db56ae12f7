"""Starts DataLoader workers as children of their rank, which live exactly as long as it does.

Python's default, a fork server, would end at a scheduler's SIGTERM, and torch would then take the workers
for dead. It also shares the dataset's tensors between the workers. So they are forks, unless the script asks
for new processes.
"""

import contextlib
import fcntl
import io
import multiprocessing
import os
import signal
import socket
import stat
import threading
from collections.abc import Callable
from functools import partial
from multiprocessing.context import ForkProcess
from typing import Any, NamedTuple

import psutil
from torch.utils.data import DataLoader, get_worker_info

from ._shared_memory import near_dataset
from .content import objects_near

_RANK_POLL_SECONDS = 0.2


class OpenFile(NamedTuple):
    descriptor: int
    status: os.stat_result
    flags: int
    offset: int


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
    return stages[0] if isinstance(stages, list) and stages and isinstance(stages[0], DataLoader) else None


def tied(worker_init_fn: Callable[[int], None] | None) -> Callable[[int], None]:
    """Return a ``worker_init_fn`` that ties the worker to this process, and then calls the given one."""
    return partial(_start_worker, os.getpid(), worker_init_fn)


def _start_worker(rank_pid: int, worker_init_fn: Callable[[int], None] | None, worker: int) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    # A dataset may count on being pickled, which would open its files and connections anew.
    is_fork = isinstance(multiprocessing.current_process(), ForkProcess)
    has_peers = is_fork and getattr(get_worker_info(), "num_workers", 0) > 1
    for file in open_files():
        mode, only_reads = file.status.st_mode, file.flags & os.O_ACCMODE == os.O_RDONLY
        is_read = stat.S_ISREG(mode) and (only_reads or (has_peers and not _is_log(file, rank_pid)))
        with contextlib.suppress(OSError):  # it is not connected, or cannot be opened again
            if is_read or (has_peers and stat.S_ISSOCK(mode) and _has_server(file)):
                unshare(file)
    threading.Thread(target=_exit_with_rank, args=(rank_pid,), daemon=True).start()
    if worker_init_fn is not None:
        worker_init_fn(worker)


def _is_log(file: OpenFile, rank_pid: int) -> bool:
    """Whether ``file`` stands at its end and has changed since the rank began, as a log whose writers need
    one offset. A new file of rows may too, but then it is binary, or its dataset can pickle open files."""
    began_s = psutil.Process(rank_pid).create_time() - 2  # Linux gives the time of its boot in whole seconds
    if file.offset < file.status.st_size or file.status.st_mtime < began_s or file.flags & os.O_APPEND:
        return False
    dataset = getattr(get_worker_info(), "dataset", None)
    binary = (one for one in near_dataset(dataset) if type(one) in (io.BufferedRandom, io.FileIO))
    if any(not one.closed and one.readable() and one.fileno() == file.descriptor for one in binary):
        return False
    near = objects_near([dataset])
    pickled = (one for one in near if any("__getstate__" in vars(kind) for kind in type(one).__mro__[:-1]))
    held = objects_near([one for one in pickled if not issubclass(type(one), io.IOBase)])
    return not any(issubclass(type(one), io.IOBase) for one in held)


def _has_server(file: OpenFile) -> bool:
    """Whether a socket is connected to a server, other than torch's for shared memory, which workers need."""
    # Without SOCK_NONBLOCK, a default timeout of the script would make the rank's socket non-blocking.
    with socket.socket(type=socket.SOCK_NONBLOCK, fileno=os.dup(file.descriptor)) as own:
        is_stream = own.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE) == socket.SOCK_STREAM
        return is_stream and bool(peer := own.getpeername()) and "torch-shm-dir" not in str(peer)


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


def open_files() -> list[OpenFile]:
    found = []
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):  # another thread has closed it
            status = os.fstat(descriptor)
            offset = os.lseek(descriptor, 0, os.SEEK_CUR) if stat.S_ISREG(status.st_mode) else 0
            found.append(OpenFile(descriptor, status, fcntl.fcntl(descriptor, fcntl.F_GETFL), offset))
    return found


def unshare(file: OpenFile) -> None:
    """Give a forked process its own offset in ``file``, or else it and its parent would read each other's
    records (!). A socket or pipe cannot be opened again. It looks closed, so that a client reconnects."""
    link = f"/proc/self/fd/{file.descriptor}"
    if not (os.path.exists(link) and os.path.samestat(os.stat(link), file.status)):
        return
    if any(os.path.samestat(os.fstat(output), file.status) for output in (1, 2)):
        return
    mode = file.status.st_mode
    if stat.S_ISREG(mode) and file.flags & os.O_ACCMODE != os.O_WRONLY:
        own = os.open(link, file.flags & (os.O_ACCMODE | os.O_APPEND))
        os.lseek(own, file.offset, os.SEEK_SET)
    elif stat.S_ISSOCK(mode):
        end, peer = socket.socketpair()
        peer.close()
        own = end.detach()
    elif stat.S_ISFIFO(mode):
        own = os.open(os.devnull, os.O_RDWR)
    else:
        return
    os.dup2(own, file.descriptor, inheritable=False)
    os.close(own)
