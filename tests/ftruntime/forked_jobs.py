"""Runs a job of two replicas under the real launcher and store, with ranks forked from this process.

Importing torch takes longer than these jobs train, so it is done once.
"""

import contextlib
import ctypes
import faulthandler
import gc
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import IO, Any

from ftruntime.launch.job import LaunchedJob, Options
from ftruntime.launch.ranks.parent_death import PR_SET_PDEATHSIG
from ftruntime.protocol.config import Timeouts
from ftruntime.train import Step

REPLICAS = 2
# Deaths are seen at once, by closed connections. Little is to time out on a busy machine.
TIMEOUTS = Timeouts(chunk=20, round=400, seal=100, close=600, lease=500, poll=2, start_grace=600, linger=600)


class Forked:
    """``main()`` in a child process, with the methods of ``Popen`` that the launcher calls."""

    def __init__(self, main: Callable[[], None], _: list[str], env: dict[str, str], log: IO[bytes]) -> None:
        def run() -> None:
            os.setsid()
            ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            os.environ.update(env)
            os.dup2(log.fileno(), 2)
            sys.stdout = sys.stderr = sys.__stderr__
            faulthandler.register(signal.SIGTERM, chain=True)  # shows where a rank hung at its start
            main()

        gc.freeze()  # a child that collects an earlier job's TCPStore waits for a thread that it lacks
        self._child = child = multiprocessing.get_context("fork").Process(target=run)
        child.start()
        self.pid, self.kill, self.terminate = child.pid, child.kill, child.terminate

    def poll(self) -> int | None:
        return self._child.exitcode

    def wait(self, timeout: float) -> int | None:
        if self.poll() is None:  # a join also waits for the pipe that the rank's own children inherit
            self._child.join(timeout)
        return self.poll()


def run_job(main: Callable[[], None], ranks: int, folder: Path, **options: Any) -> int:
    """Returns the number of restarts. Exits with the end of the job's output if it fails."""
    folder.mkdir(parents=True, exist_ok=True)
    options = {"replicas": REPLICAS, **options}
    given = Options((__file__,), ranks=ranks, folder=folder, history=True, rest=0.0, tries=1, **options)
    output = folder / "output"
    with output.open("w") as file, contextlib.redirect_stderr(file):
        succeeded = LaunchedJob(given, partial(Forked, main)).run()
    if not succeeded:
        sys.exit(output.read_text()[-4000:])
    return sum(int(file.read_text()) - 1 for file in (folder / "lives").glob("*.lives"))


class Kills:
    """``kill -9`` of replica 1 in its second step, in each of ``count`` lives: of each position in turn.

    Replica 0 waits in its step for the restart, or it would finish these short jobs alone.
    """

    def __init__(self, folder: Path, count: int) -> None:
        names = ("FTHSDP_REPLICA", "FTHSDP_LIFE", "RANK", "WORLD_SIZE")
        self._replica, life, position, ranks = (int(os.environ[name]) for name in names)
        self._victim = self._replica == 1 and life < count and position == life % ranks
        self._marker, self._steps = folder / "restarting", set()

    def after_backward(self, step: Step) -> None:
        if step.warm_up:
            if self._replica == 1:
                self._marker.unlink(missing_ok=True)
            return
        self._steps.add(step.number)
        if self._victim and len(self._steps) == 2:
            self._marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        while self._replica == 0 and self._marker.exists():
            time.sleep(0.5)
