"""Starts processes as forks of a server that has done their imports, which saves seconds and memory for each.

The server forks twice, which orphans the new process. The client is a Linux subreaper meanwhile, so it
becomes the parent and can wait for the process. For ranks, the server is ``warm_server.py``; for tests,
it is ``fork_server.py``.
"""

import atexit
import contextlib
import ctypes
import gc
import os
import select
import signal
import subprocess
import sys
import tempfile
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from multiprocessing.reduction import recv_handle, send_handle
from typing import Any, Final, NamedTuple

from .parent_death import PR_SET_PDEATHSIG
from .pidfd import pidfd
from .warm_generators import reseed

PR_SET_CHILD_SUBREAPER: Final = 36
PR_GET_CHILD_SUBREAPER: Final = 37
ADOPTION_POLL_S: Final = 0.002
FORK_S: Final = 60.0  # a server that takes longer for a fork is stopped, or hangs

_adopting = threading.Lock()  # being a subreaper is a property of the whole process


class Request(NamedTuple):
    """Asks the server for a fork, and holds the ``argument``, variables and open files that it gets."""

    argument: Any
    environment: dict[str, str]
    descriptors: tuple[int, ...] = ()


class Forked:
    """A forked child process, with the methods of ``subprocess.Popen`` that a launcher uses."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._status: int | None = None

    def poll(self) -> int | None:
        if self._status is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            self._status = os.waitstatus_to_exitcode(status) if pid else None
        return self._status

    def wait(self, timeout: float, /) -> int:
        """Wait for the process and return its exit status. Raises subprocess.TimeoutExpired."""
        if self.poll() is None:
            descriptor = pidfd(self.pid)
            waiting = select.poll()  # unlike select, it takes descriptors above 1023
            waiting.register(descriptor, select.POLLIN)
            waiting.poll(1000 * timeout)
            os.close(descriptor)
        if (status := self.poll()) is None:
            raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
        return status

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Kill the process and those that it has started, such as the workers of a DataLoader."""
        if self.poll() is None:
            os.killpg(self.pid, signal.SIGKILL)


def request_fork(connection: Connection, request: Request, stderr: int) -> Forked:
    """Have the server at ``connection`` fork a child for this process. Raises OSError."""
    with _adopting, _adopting_orphans():
        connection.send(request)
        for descriptor in (stderr, *request.descriptors):
            send_handle(connection, descriptor, 0)
        with contextlib.suppress(EOFError):
            if connection.poll(FORK_S):
                return Forked(connection.recv())
    raise OSError("no more processes can be forked")


@contextlib.contextmanager
def _adopting_orphans() -> Iterator[None]:
    """Make this process adopt orphaned descendants, but only inside the block. Otherwise it would also adopt
    the processes that ranks leave behind, and nothing here would reap them.
    """
    prctl = ctypes.CDLL(None).prctl
    before = ctypes.c_int()
    prctl(PR_GET_CHILD_SUBREAPER, ctypes.byref(before))
    prctl(PR_SET_CHILD_SUBREAPER, 1)
    try:
        yield
    finally:
        prctl(PR_SET_CHILD_SUBREAPER, before.value)


def serve_forks(
    connection: Connection, client: int, answer: Callable[[Any], object] = lambda message: None
) -> Request:
    """Run the fork server: fork for each ``Request`` from ``client``, and return that request in the child.

    The server itself never returns, and ends with the connection. To any other message it replies with the
    result of ``answer(message)``.
    """
    while True:
        try:
            while not isinstance(request := connection.recv(), Request):
                connection.send(answer(request))
            stderr = recv_handle(connection)
            descriptors = tuple(recv_handle(connection) for _ in request.descriptors)
        except EOFError, OSError:
            os._exit(0)
        # Or the first fork that ends would delete the temporary folders of all.
        for finalizer in list(weakref.finalize._registry):  # type: ignore[attr-defined]
            finalizer.atexit = False
            if (held := finalizer.peek()) and isinstance(held[0], tempfile.TemporaryDirectory):
                atexit.unregister(held[0].cleanup)  # wandb registers it for its folder of images
        sys.stdout.flush()
        gc.freeze()  # a collection would copy every page into each fork
        if (between := os.fork()) == 0:
            _become_child_of(client)
            connection.send(os.getpid())
            connection.close()
            os.dup2(stderr, 2)
            os.close(stderr)
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            reseed()
            return request._replace(descriptors=descriptors)
        for descriptor in (stderr, *descriptors):
            os.close(descriptor)
        if os.waitpid(between, 0)[1]:
            os._exit(1)


def _become_child_of(client: int) -> None:
    """Fork again and exit the intermediate process, so that ``client`` adopts the new child. Only that child
    returns from this call.
    """
    between = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == between:
        time.sleep(ADOPTION_POLL_S)
    detach(client)


def detach(parent: int) -> None:
    """Start a session, so that Ctrl-C reaches only ``parent``, and arrange to die with that process."""
    os.setsid()
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)
