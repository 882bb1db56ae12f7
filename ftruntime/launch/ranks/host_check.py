"""Runs a site's own check of this host, without blocking the node's loop (docs/cluster.md)."""

import contextlib
import os
import signal
import subprocess
import tempfile
from collections.abc import Callable
from typing import IO, Final

from ftruntime.observe import short
from ftruntime.protocol.errors import ConfigError
from ftruntime.wire import Loop, Timer

from .parent_death import bound
from .processes import watch

NOT_FOUND: Final = (126, 127)  # statuses with which a shell says that it cannot run a command
TAIL_BYTES: Final = 4096


class HostCheck:
    """Runs the shell ``command``. The check fails on a non-zero exit status, or after ``limit_s`` seconds.

    ``problem`` says why the last run failed, and is "" if it passed. If the first run cannot find the
    command, the loop raises ConfigError, because such a mistake in the settings would exclude every host.
    """

    def __init__(self, loop: Loop, command: str, limit_s: float) -> None:
        self._loop = loop
        self._command = command
        self._limit_s = limit_s
        self._process: subprocess.Popen[bytes] | None = None
        self._waiting: list[Callable[[], object]] = []
        self._has_run = False
        self.problem = ""

    @property
    def is_running(self) -> bool:
        return self._process is not None

    def run(self, then: Callable[[], object]) -> None:
        """Start the check unless it is running, and call ``then`` when it has ended. Raises OSError."""
        if not self._command:
            then()
            return
        self._waiting.append(then)
        if self._process is not None:
            return
        output = tempfile.TemporaryFile()  # noqa: SIM115 - ``_ended`` closes it
        self._process = process = subprocess.Popen(
            bound(["sh", "-c", self._command]),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
        timer = self._loop.after(self._limit_s, lambda: self._ended(process, output, timer))
        watch(self._loop, process, lambda: self._ended(process, output, timer))

    def close(self) -> None:
        """Kill the running health check, without waiting for it, since it may hang in a device driver."""
        if self._process is not None:
            with contextlib.suppress(OSError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process = None

    def _ended(self, process: subprocess.Popen[bytes], output: IO[bytes], timer: Timer) -> None:
        status = process.poll()
        if process is not self._process:
            return
        timer.cancel()
        self.close()
        with output:
            output.seek(max(0, output.seek(0, os.SEEK_END) - TAIL_BYTES))
            last_line = output.read().decode(errors="replace").strip().rpartition("\n")[2]
        if status in NOT_FOUND and not self._has_run:
            raise ConfigError(f"--check {self._command!r} cannot be run: {short(last_line)}")
        self._has_run = True
        how = f"did not end within {self._limit_s:g} s" if status is None else f"exited with {status}"
        self.problem = "" if status == 0 else short(f"its check {how}: {last_line}".removesuffix(": "))
        waiting = self._waiting
        self._waiting = []
        for then in waiting:
            then()
