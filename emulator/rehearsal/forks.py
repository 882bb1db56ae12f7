"""Starts ranks as forks of one process that has imported torch, which saves seconds and memory for each.

The server is forked before the launcher has threads or sockets. It forks each rank twice, so that the
launcher adopts it, and can wait for it as for any child.
"""

from __future__ import annotations

import ctypes
import gc
import os
import select
import signal
import subprocess
import sys
import time
import traceback
import weakref
from collections.abc import Callable
from multiprocessing.connection import Connection, Pipe
from multiprocessing.reduction import recv_handle, send_handle
from typing import Any, NoReturn

from ftruntime.launch.parent_death import PR_SET_PDEATHSIG
from ftruntime.launch.pidfd import pidfd

PR_SET_CHILD_SUBREAPER = 36
ADOPTION_POLL_S = 0.002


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
            select.select([descriptor], [], [], timeout)
            os.close(descriptor)
        if (status := self.poll()) is None:
            raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
        return status

    def terminate(self) -> None:
        if self.poll() is None:
            os.kill(self.pid, signal.SIGTERM)

    def kill(self) -> None:
        """Kill the process and those that it has started, such as the workers of a DataLoader."""
        if self.poll() is None:
            os.killpg(self.pid, signal.SIGKILL)


class ForkServer:
    """Forks processes on request. Each runs ``main(argument)`` and exits with its result, and all end when
    this process does."""

    def __init__(self, main: Callable[[Any], int]) -> None:
        self._main = main
        self._launcher = os.getpid()
        self._connection, other = Pipe()
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)
        sys.stdout.flush()
        gc.freeze()  # a collection would copy every page into each fork
        self._pid = os.fork()
        if self._pid == 0:
            self._connection.close()
            _exit_with(lambda: self._serve(other))
        other.close()

    def start(self, argument: object, environment: dict[str, str], stderr: int) -> Forked:
        """Fork a process with the given environment and standard error. Raises OSError if the fork fails."""
        self._connection.send((argument, environment))
        send_handle(self._connection, stderr, self._pid)
        try:
            return Forked(self._connection.recv())
        except EOFError:
            raise OSError("no more processes can be forked") from None

    def close(self) -> None:
        os.kill(self._pid, signal.SIGKILL)
        os.waitpid(self._pid, 0)

    def _serve(self, connection: Connection) -> int:
        self._detach()
        # Or the first rank that ends would delete the temporary folders of all.
        for finalizer in list(weakref.finalize._registry):  # type: ignore[attr-defined]
            finalizer.atexit = False
        while True:
            try:
                request = connection.recv()
                stderr = recv_handle(connection)
            except EOFError:
                return 0
            if (between := os.fork()) == 0:
                between = os.getpid()
                return 0 if os.fork() else self._run(connection, between, request, stderr)
            os.close(stderr)
            if os.waitpid(between, 0)[1]:
                return 1

    def _run(self, connection: Connection, parent: int, request: tuple[Any, Any], stderr: int) -> int:
        argument, environment = request
        while os.getppid() == parent:
            time.sleep(ADOPTION_POLL_S)
        self._detach()
        connection.send(os.getpid())
        connection.close()
        os.dup2(stderr, 2)
        os.close(stderr)
        os.environ.clear()
        os.environ.update(environment)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        return self._main(argument)

    def _detach(self) -> None:
        """Start a session, so that Ctrl-C reaches only the launcher, and arrange to die with the launcher."""
        os.setsid()
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != self._launcher:
            os._exit(1)


def _exit_with(function: Callable[[], int]) -> NoReturn:
    """Run ``function`` and exit with its result, because a fork must never return into the launcher's
    code."""
    status = 1
    try:
        status = function()
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(status)
