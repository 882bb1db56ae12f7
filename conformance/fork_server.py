"""Forks processes from an interpreter that has already imported the suites and their libraries.

The server never imports a back end under test, since the import may start threads or read the rank. A fork
cannot change the hash seed, so there is one server per seed. Multiprocessing's forkserver cannot do that.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import importlib
import os
import signal
import socket
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from multiprocessing.reduction import recv_handle, send_handle
from typing import Any, Final, NamedTuple, NoReturn

from ftruntime.launch.ranks.warm_generators import reseed

START: Final = "import sys; from conformance.fork_server import serve; serve(int(sys.argv[1]))"


class Fork(NamedTuple):
    """Asks the fork server for a child process that calls ``main`` with a file descriptor.

    The server first imports the modules ``preload``, and then calls ``prepare``.
    """

    main: Callable[[int], None]
    environment: dict[str, str]
    folder: str
    path: list[str]
    preload: Sequence[str]
    prepare: Callable[[], object] | None = None


class ForkServer:
    """Starts and talks to one fork server. The server ends with this process, and then kills its children."""

    def __init__(self, hash_seed: str, path: list[str]) -> None:
        near, far = socket.socketpair()
        with far:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-c", START, str(far.fileno())], pass_fds=[far.fileno()],
                env={**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": os.pathsep.join(path)},
                stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL,
            )  # fmt: skip
        self._connection, self._lock = Connection(near.detach()), threading.Lock()
        atexit.register(self._connection.close)

    @property
    def lives(self) -> bool:
        return not self._connection.closed and self._process.poll() is None

    def close(self) -> None:
        """End the server and its children."""
        self._connection.close()
        self._process.kill()
        self._process.wait()

    def fork(self, request: Fork, descriptor: int, output: int) -> int:
        """Start a child that gets ``descriptor`` and prints to ``output``, and return its pid."""
        return int(self._ask(request, descriptor, output))

    def signal(self, pid: int, number: int) -> int | None:
        """Signal a child, and return its exit status if it has ended. SIGKILL waits for that."""
        try:
            status: int | None = self._ask((pid, number))
        except (EOFError, OSError):
            return -signal.SIGKILL
        return status

    def _ask(self, request: object, *descriptors: int) -> Any:
        with self._lock:
            try:
                self._connection.send(request)
                for descriptor in descriptors:
                    send_handle(self._connection, descriptor, self._process.pid)
                return self._connection.recv()
            except BaseException:  # also a test's timeout: the late answer would go to the next request
                self._connection.close()
                raise


_servers: dict[str, ForkServer] = {}
os.register_at_fork(after_in_child=_servers.clear)


def server_for(request: Fork) -> ForkServer:
    """The server that has the hash seed of ``request``; it is started at first use."""
    seed = request.environment.get("PYTHONHASHSEED", "random")
    if seed not in _servers or not _servers[seed].lives:
        _servers[seed] = ForkServer(seed, request.path)
    return _servers[seed]


def serve(descriptor: int) -> NoReturn:
    """Run the fork server: answer requests on the socket ``descriptor`` until it is closed."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    connection = Connection(descriptor)
    children: set[int] = set()
    with contextlib.suppress(EOFError, OSError):
        while True:
            request = connection.recv()
            if isinstance(request, Fork):
                children.add(pid := _fork(connection, request))
                connection.send(pid)
            else:
                connection.send(_signal(children, *request))
    for pid in list(children):
        if os.getsid(pid) != pid:  # the leader of a session ends it itself when this process is gone
            _signal(children, pid, signal.SIGKILL)
    os._exit(0)


def _signal(children: set[int], pid: int, number: int) -> int | None:
    if pid not in children:
        return -signal.SIGKILL
    os.kill(pid, number)
    ended, status = os.waitpid(pid, 0 if number == signal.SIGKILL else os.WNOHANG)
    children.discard(ended)
    return os.waitstatus_to_exitcode(status) if ended else None


def _fork(connection: Connection, request: Fork) -> int:
    descriptor, output = recv_handle(connection), recv_handle(connection)
    for module in request.preload:
        importlib.import_module(module)
    if request.prepare is not None:
        request.prepare()
    gc.freeze()
    if pid := os.fork():
        os.close(descriptor)
        os.close(output)
        return pid
    try:
        connection.close()
        os.dup2(output, 1)
        os.dup2(output, 2)
        _apply(request)
        request.main(descriptor)
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def _apply(request: Fork) -> None:
    """Make the child look like a newly started process."""
    os.environ.clear()
    os.environ.update(request.environment)
    os.chdir(request.folder)
    sys.path[:] = request.path
    importlib.invalidate_caches()
    reseed()
