"""Child processes for conformance tests, which run functions that are sent to them.

They come from a fork server, since forking this process is unsafe if a library has started threads. A child
that has finished its work is kept for the next test.
"""

import contextlib
import os
import pickle
import signal
import socket
import sys
import tempfile
import threading
import time
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from multiprocessing.connection import Connection
from types import ModuleType
from typing import IO, Any, Final

import pytest

from ftruntime.launch.ranks.fork_server import Fork, ForkServers

from .broken import Broken

START_S: Final = 60.0  # allowed for a process to start on a busy machine
LINES: Final = 12  # of a failed process's output that are shown

# By process id, because a fork of this process cannot share its servers.
_servers = defaultdict[int, ForkServers](ForkServers)


class ProcessFailed(AssertionError):
    """A remote function raised, or its process ended. The message has the error or the last output."""


class Unsendable(Exception):
    """A function cannot be sent to another process. The message is one line that says why."""


def packed(function: Callable[..., Any], arguments: Sequence[Any], module: ModuleType | None = None) -> bytes:
    """Pickle ``function(*arguments)`` for another process. Raises Unsendable.

    module:  the test module; pickled by value, because the other process may be unable to import it
    """
    try:
        import cloudpickle
    except ImportError:
        raise Unsendable("cloudpickle is missing: pip install 'fthsdp[conformance]'") from None
    if module is not None:
        cloudpickle.register_pickle_by_value(module)
    try:
        content: bytes = cloudpickle.dumps((function, tuple(arguments)))
    except Exception as error:
        raise Unsendable(str(error).partition("\n")[0]) from None
    finally:
        if module is not None:
            cloudpickle.unregister_pickle_by_value(module)
    return content


class Process:
    """Runs functions in a child process, which works in ``folder`` and has ``environment`` added.

    preload:  modules that are imported once for all processes; never those of a back end under test
    """

    def __init__(
        self,
        environment: dict[str, str] | None = None,
        folder: str | None = None,
        preload: Sequence[str] = (),
    ) -> None:
        near, far = socket.socketpair()
        path = [os.path.abspath(entry) for entry in sys.path]  # includes pytest's additions
        variables = {**os.environ, "PYTHONPATH": os.pathsep.join(path), **(environment or {})}
        request = Fork(serve, variables, os.path.abspath(folder or "."), path, preload)
        self._errors: IO[bytes] = tempfile.TemporaryFile()  # noqa: SIM115 - closed by close()
        server = _servers[os.getpid()].with_seed(variables.get("PYTHONHASHSEED", "random"), path)
        with far:
            self._process = server.fork(request, self._errors.fileno(), far.fileno())
        self._connection = Connection(near.detach())
        self._reaping = threading.Lock()

    def start(self, work: bytes) -> None:
        """Send the child a call that ``packed`` has pickled. Get its outcome with ``result``."""
        try:
            self._connection.send_bytes(work)
        except OSError:
            raise ProcessFailed(self._last_output()) from None

    def result(self, seconds: float) -> Any:
        """Wait up to ``seconds`` for the call's result. Raises Broken, ProcessFailed or TimeoutError."""
        if not self._connection.poll(seconds):
            raise TimeoutError(f"a process did not answer within {seconds:g} s")
        try:
            good, value = self._connection.recv()
        except EOFError, OSError:
            raise ProcessFailed(self._last_output()) from None
        if good is None:
            pytest.skip(value)
        if not good:
            raise ProcessFailed(value) if isinstance(value, str) else Broken(*value)
        return value

    def call(self, seconds: float, function: Callable[..., Any], *arguments: Any) -> Any:
        """Run an importable function, and wait for its result."""
        self.start(pickle.dumps((function, arguments)))
        return self.result(START_S + seconds)

    def send_signal(self, number: int) -> None:
        self._process.send_signal(number)

    def _last_output(self) -> str:
        self.kill()
        self._errors.seek(0)
        lines = self._errors.read().decode(errors="replace").splitlines()
        return "\n".join([f"a process ended with status {self._process.poll()}", *lines[-LINES:]])

    @property
    def lives(self) -> bool:
        return self._process.poll() is None

    def kill(self) -> None:
        """Kill the process with SIGKILL, so that it cannot flush anything."""
        with self._reaping:  # a thread that awaits a result sees the death, and calls this too
            self.send_signal(signal.SIGKILL)
            self._process.wait(START_S)

    def close(self) -> None:
        """Kill the process and close its descriptors."""
        self.kill()
        self._connection.close()
        self._errors.close()


class Pool:
    """Processes that are used again by later tests."""

    def __init__(self) -> None:
        self._idle: dict[int, Process] = {}  # by hash seed

    @contextlib.contextmanager
    def some(self, count: int, preload: Sequence[str] = ()) -> Iterator[list[Process]]:
        """Lend ``count`` processes with different hash seeds. They are killed if the block raises."""
        taken = [
            self._idle.pop(seed)
            if seed in self._idle
            else Process({"PYTHONHASHSEED": str(seed)}, preload=preload)
            for seed in range(1, count + 1)
        ]
        try:
            yield taken
        except BaseException:
            for process in taken:
                process.close()
            raise
        for seed, process in enumerate(taken, 1):
            if process.lives and seed not in self._idle:
                self._idle[seed] = process
            else:
                process.close()

    def close(self) -> None:
        """Kill the pool's idle processes."""
        while self._idle:
            self._idle.popitem()[1].close()


def serve(descriptor: int) -> None:
    """The child's main loop: run the received calls until the connection closes."""
    connection = Connection(descriptor)
    with contextlib.suppress(EOFError, OSError):
        while True:
            work = connection.recv_bytes()
            try:
                function, arguments = pickle.loads(work)
                answer: tuple[bool | None, Any] = (True, function(*arguments))
            except pytest.skip.Exception as skipped:
                answer = (None, skipped.msg)
            except Broken as broken:
                answer = (False, (broken.promised, broken.came, broken.history, broken.guarantee))
            except Exception as error:
                at, text = traceback.extract_tb(error.__traceback__)[-1], str(error).partition("\n")[0]
                answer = (False, f"{type(error).__name__}: {text} ({at.filename}:{at.lineno})")
            connection.send(answer)


def results(processes: Sequence[Process], works: Sequence[bytes], seconds: float) -> list[Any]:
    """Run one of ``works`` in each process, all at once, and return the results. The time limit is
    ``seconds`` plus an allowance for starting. Raises what ``Process.result`` raises."""
    for process, work in zip(processes, works, strict=True):
        process.start(work)
    end = time.monotonic() + START_S + seconds
    return [process.result(max(0.1, end - time.monotonic())) for process in processes]
