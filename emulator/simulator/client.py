"""Runs histories in the simulator's child processes, of which there is one with torch and one without."""

import contextlib
import os
import signal
import subprocess
import sys
import warnings
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import msgspec

from .history import History, Outcome

# The order of sets and the dates in logs must not depend on the caller, and a fork needs a single thread.
VARIABLES: Final = {
    "PYTHONHASHSEED": "0",
    "TZ": "UTC",
    "FTHSDP_COMPILED": "off",
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
    "TRITON_INTERPRET": "0",
    "CUDA_VISIBLE_DEVICES": "",
}
NO_TRITON: Final = "FTAR is not examined, because it needs triton: pip install 'fthsdp[cuda]'"


class SimulatorError(Exception):
    """The simulator's child process has ended. Its own error is on standard error."""


class Simulator:
    """Simulates histories until ``close``."""

    server: Sequence[str] = ("emulator.simulator.server",)  # a module, and its arguments

    def __init__(self) -> None:
        self._servers: dict[str, subprocess.Popen[bytes]] = {}

    def run(self, history: History, planted: Mapping[str, str] | None = None) -> Outcome:
        """Return the outcome of ``history``, which is the same in every run. A test's own ``server`` gets
        ``planted``, other sources for modules of the runtime. Raises SimulatorError."""
        if history.has_ftar and find_spec("triton") is None:
            warnings.warn(NO_TRITON, stacklevel=1)
            history = msgspec.structs.replace(history, settings=history.settings | {"ftar": {}})
        script = "trainer" if history.has_ftar else history.script
        server = self._servers.get(script) or self._start(script)
        assert server.stdin and server.stdout
        try:
            server.stdin.write(msgspec.json.encode((history, planted or {})) + b"\n")
            server.stdin.flush()
            return msgspec.json.decode(server.stdout.readline(), type=Outcome)
        except BaseException as error:  # also after Ctrl-C, or the next history would get this one's answer
            self.close()
            if isinstance(error, OSError | msgspec.DecodeError):
                raise SimulatorError("the simulator's process has ended: see its error above") from None
            raise

    def _start(self, script: str) -> subprocess.Popen[bytes]:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("FTHSDP_")}
        self._servers[script] = subprocess.Popen(
            [sys.executable, "-m", *self.server, script],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=Path(__file__).parents[2],
            env=inherited | VARIABLES,
            start_new_session=True,
        )
        return self._servers[script]

    def close(self) -> None:
        while self._servers:
            # Leaving the block closes the pipes, and waits. A fork of this process may keep them open.
            with contextlib.suppress(BrokenPipeError), self._servers.popitem()[1] as server:
                os.killpg(server.pid, signal.SIGKILL)
