"""Starts, monitors and always terminates the worker processes of a real-time run."""

from __future__ import annotations

import contextlib
import multiprocessing
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec
import psutil

from conformance.checker import LogReader
from ftruntime.log.eventlog import EventLog, whole_blocks
from ftruntime.protocol.ids import Replica

from ..config.settings import RunSettings
from ..results.run_folder import PIDS, write_atomic
from ..results.summary import peak_rss
from ..workers.crew import ERROR, RunTotals, gently, last_line, meant_for_one_thread, part_path
from ..workers.errors import WorkersError
from .hub_side import HubSide
from .side import LOOPBACK
from .worker import work
from .worker_side import HubAddress

REAPED_S = 1.0  # until a process that lost its connection is seen to have ended
LEAVES_S = 2.0  # for a worker to exit after its Farewell


class HostProcess:
    """Watches one worker process. ``error`` is the file in which the worker says why it failed."""

    def __init__(self, process: Any, number: int, replicas: tuple[Replica, ...], error: Path) -> None:
        self.process, self.number, self.replicas, self.error = process, number, replicas, error
        self._seen = psutil.Process(process.pid)

    @property
    def dead(self) -> bool:
        return self.process.exitcode is not None

    @property
    def stopped(self) -> bool:
        """Whether the worker process is stopped by SIGSTOP."""
        with contextlib.suppress(psutil.Error):
            return bool(self._seen.status() == psutil.STATUS_STOPPED)
        return False

    @property
    def how(self) -> str:
        """Describe how the worker ended, as a phrase for error messages, such as "ended with status 1"."""
        code = self.process.exitcode
        if code is None:
            return "is cut off"
        if last := last_line(self.error):
            return f"failed ({last})"
        return f"ended with status {code}" if code >= 0 else f"was killed ({signal.Signals(-code).name})"

    def end(self) -> None:
        if self.process.is_alive():
            self.process.kill()
        self.process.join()


class HostCrew:
    """Starts and stops a real-time run's worker processes. ``crossing`` holds the connections to them."""

    def __init__(self, settings: RunSettings, log: Path) -> None:
        self._settings, self._log = settings, log
        self._workers: dict[int, HostProcess] = {}
        self._spawn = multiprocessing.get_context("spawn")
        shares = [tuple(range(w, settings.replicas, settings.workers)) for w in range(settings.workers)]
        self.crossing = HubSide(
            settings.port, settings.speed, shares, settings.worker_timeout, self._start, self._bury
        )

    def _start(self, number: int, replicas: tuple[Replica, ...], zero: float | None) -> HostProcess:
        part = part_path(self._log, number)
        process = self._spawn.Process(
            target=work,
            args=(self._settings, number, HubAddress(self.crossing.port, self.crossing.token), zero, part),
            name=f"worker {number}",
            daemon=True,
        )
        process.start()
        worker = self._workers[number] = HostProcess(process, number, replicas, part.with_suffix(ERROR))
        self._tell_pids()
        return worker

    def _bury(self, worker: HostProcess) -> None:
        """Reap a dead worker, and truncate its log to the last complete block.

        Truncating is safe, because no other process saw the events after that block. Raises WorkersError if
        the worker exited with an error status.
        """
        worker.process.join(REAPED_S)
        worker.end()
        del self._workers[worker.number]
        self._tell_pids()
        whole_blocks(part_path(self._log, worker.number))
        code = worker.process.exitcode
        if code is not None and code > 0:
            where = f": see {worker.error}" if self.crossing.zero is not None else ""  # else nothing is kept
            raise WorkersError(f"worker {worker.number} {worker.how} by itself, with status {code}{where}")

    def _tell_pids(self) -> None:
        """Write each worker's pid and replicas to a file, so that users can kill one."""
        found = [
            {"worker": w.number, "pid": w.process.pid, "replicas": w.replicas} for w in self._workers.values()
        ]
        write_atomic(self._log.with_name(PIDS), msgspec.json.encode(found) + b"\n")

    def gently(self) -> contextlib.AbstractContextManager[None]:
        """Return a context that defers Ctrl-C until the current event loop iteration ends. An interrupt
        within an iteration could break the workers' shutdown, and that error would hide the Ctrl-C."""
        return gently(self.crossing)

    def finish(self) -> None:
        """Do nothing, since the hub has already shut the workers down."""

    @property
    def messages(self) -> int:
        """The number of messages that ranks sent."""
        return sum(envelope.messages for envelope in self.crossing.farewells)

    def total(self, log: EventLog) -> RunTotals:
        """Return the run's totals. They are read from the logs, so killed workers count too."""
        every = EventLog(None)
        for entry in LogReader(self._log):
            every(entry)
        every.close()
        memory = peak_rss() + sum(envelope.peak_rss for envelope in self.crossing.farewells)
        return RunTotals(every.trace_hash, every.sums(), every.entries, memory)

    def close(self) -> None:
        """End all remaining workers, including stopped ones, and close the hub's sockets."""
        for worker in self._workers.values():
            if worker.number in self.crossing.gone:
                worker.process.join(LEAVES_S)
            worker.end()
            whole_blocks(part_path(self._log, worker.number))
        self.crossing.close()
        self._log.with_name(PIDS).unlink(missing_ok=True)


@contextmanager
def host_crew(settings: RunSettings, log: Path) -> Iterator[HostCrew]:
    """Yield the workers of a real-time run, which write their logs beside ``log``. Raises WorkersError."""
    try:
        team = HostCrew(settings, log)
    except OSError as error:
        port, reason = f"{LOOPBACK}:{settings.port}", error.strerror or error
        raise WorkersError(f"port {port} cannot be had ({reason}): choose another --port") from None
    with contextlib.closing(team), meant_for_one_thread():
        yield team
