"""Runs functions in forks of a new interpreter that keeps their imports, for the crash test and the suites.

It uses the mechanism of ``forks.py``: each fork is a child of the client, leads a session, and dies with the
client. A fork cannot change the hash seed, so there is one server per seed.
"""

import contextlib
import gc
import importlib
import os
import signal
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from multiprocessing.connection import Connection, Pipe
from typing import Final, NamedTuple

from .forks import Forked, Request, request_fork, serve_forks

START: Final = f"import sys; from {__name__} import serve; serve(int(sys.argv[1]))"


class Fork(NamedTuple):
    """Asks for a process that calls ``main``. The server first imports ``preload``, then calls ``prepare``.

    environment, folder, path:  the process keeps the server's unless they are given
    finalizes:  it ends as a script does, which joins threads and runs exit handlers; otherwise at once
    """

    main: Callable[..., object]
    environment: dict[str, str] | None = None
    folder: str = "."
    path: list[str] | None = None
    preload: Sequence[str] = ()
    prepare: Callable[[], object] | None = None
    finalizes: bool = False


class ForkServer:
    """Starts one fork server, which ends with this process. Several threads may use it."""

    def __init__(self, hash_seed: str, path: list[str]) -> None:
        self._connection, far = Pipe()
        self._lock = threading.RLock()
        with far:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-c", START, str(far.fileno())], pass_fds=[far.fileno()],
                env={**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": os.pathsep.join(path)},
                stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL,
            )  # fmt: skip

    @property
    def lives(self) -> bool:
        return not self._connection.closed and self._process.poll() is None

    def close(self) -> None:
        """End the server. The forks are not its children, so they keep running."""
        self._connection.close()
        self._process.kill()
        self._process.wait()

    def prepare(self, fork: Fork) -> None:
        """Make the imports of ``fork``, which may take minutes."""
        with self._asking():
            self._connection.send(fork)
            self._connection.recv()

    def fork(self, fork: Fork, output: int, *descriptors: int) -> Forked:
        """Start a process that prints to ``output``, and passes its copies of ``descriptors`` to ``main``."""
        with self._asking():
            self.prepare(fork)
            return request_fork(self._connection, Request(None, {}, descriptors), output)

    @contextlib.contextmanager
    def _asking(self) -> Iterator[None]:
        with self._lock:
            try:
                yield
            except BaseException:  # also a test's timeout: the late answer would go to the next request
                self._connection.close()
                raise


class ForkServers:
    """Holds one server for each hash seed, and replaces those that have ended."""

    def __init__(self) -> None:
        self._servers: dict[str, ForkServer] = {}
        self._lock = threading.Lock()

    def with_seed(self, hash_seed: str, path: list[str]) -> ForkServer:
        with self._lock:
            if hash_seed not in self._servers or not self._servers[hash_seed].lives:
                self._servers[hash_seed] = ForkServer(hash_seed, path)
            return self._servers[hash_seed]

    def close(self) -> None:
        while self._servers:
            self._servers.popitem()[1].close()


def serve(descriptor: int) -> None:
    """Run the server on the socket ``descriptor`` until it is closed. Only forks that finalize return."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    gc.disable()  # imports leave little garbage, and collections take a third of their time
    fork: Fork
    on_sigterm = None

    def prepare(asked: Fork) -> None:
        nonlocal fork, on_sigterm
        fork = asked
        for module in fork.preload:
            importlib.import_module(module)
        if fork.prepare is not None:
            fork.prepare()
        on_sigterm = signal.getsignal(signal.SIGTERM)

    descriptors = serve_forks(Connection(descriptor), os.getppid(), prepare).descriptors
    try:
        signal.signal(signal.SIGTERM, on_sigterm)  # a library may have set one when it was imported
        _enter(fork)
        fork.main(*descriptors)
    except BaseException:
        if fork.finalizes:
            raise
        traceback.print_exc()
        os._exit(1)
    if not fork.finalizes:
        os._exit(0)


def _enter(fork: Fork) -> None:
    """Make this fork look like a newly started process."""
    os.dup2(2, 1)
    gc.enable()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if fork.environment is not None:
        os.environ.clear()
        os.environ.update(fork.environment)
    if fork.path is not None:
        sys.path[:] = fork.path
    os.chdir(fork.folder)
    importlib.invalidate_caches()
