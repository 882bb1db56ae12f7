"""Starts the commands of a crash test as forks of servers that have imported torch, and ends them."""

import contextlib
import os
import sys
import threading
from importlib.machinery import PathFinder
from multiprocessing.connection import wait
from pathlib import Path

from ftruntime.compiled import ROOT
from ftruntime.launch.ranks.fork_server import Fork, ForkServer, ForkServers
from ftruntime.launch.ranks.pidfd import pidfd
from ftruntime.system.command_line import SHADOWED

from . import submission


class Servers(ForkServers):
    """Holds up to two fork servers with torch imported. Their hash seeds differ, as in two real starts."""

    def __init__(self) -> None:
        super().__init__()
        self.path = [entry for entry in sys.path if entry]

    def get(self, number: int) -> tuple[ForkServer, str]:
        """Return a server and its hash seed. Consecutive numbers give different seeds."""
        seed = os.environ.get("PYTHONHASHSEED") or str(1 + number % 2)
        return self.with_seed(seed, [entry for entry in self.path if not _hides_ours(entry)]), seed

    def warm_up(self, number: int, request: Fork) -> None:
        """Let a server make the imports of ``request`` in the background."""
        server, _ = self.get(number)

        def import_all() -> None:
            # The test may end first, and a later request meets any other error again.
            with contextlib.suppress(OSError, EOFError):
                server.prepare(request)

        threading.Thread(target=import_all, daemon=True).start()


def _hides_ours(folder: str) -> bool:
    """Return whether a folder of the user's has a module with the name of one of our packages."""
    found = (PathFinder.find_spec(name, [folder]) for name in SHADOWED)
    return Path(folder).resolve() != ROOT and any(spec and spec.origin for spec in found)


class Started:
    """Controls a running command's process tree through its supervisor. ``close`` sets the exit
    ``status``."""

    def __init__(self, server: ForkServer, request: Fork, output: int) -> None:
        reading, writing = os.pipe()
        try:
            self._supervisor = server.fork(request, output, writing)
        finally:
            os.close(writing)
        self._exit = pidfd(self._supervisor.pid)
        self._command = int(os.read(reading, 32))
        os.close(reading)
        self.status = 0

    def wait(self, seconds: float) -> bool:
        """Return whether all processes have ended within ``seconds``."""
        return bool(wait([self._exit], seconds))

    def signal_command(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(self._command, number)

    def kill_only(self, pids: set[int]) -> None:
        submission.kill(
            [process for process in submission.descendants(self._supervisor.pid) if process.pid in pids]
        )

    def close(self) -> None:
        """Kill the processes that are left."""
        while not self.wait(0):
            submission.kill_descendants(self._supervisor.pid)
            self.wait(1.0)
        self.status = self._supervisor.wait(0)
        os.close(self._exit)
