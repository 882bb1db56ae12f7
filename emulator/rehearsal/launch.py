"""Starts the processes of a rehearsal: as torchrun would, or as ``fthsdp launch`` does."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import signal
import subprocess
import time
from functools import partial
from typing import IO

from ftruntime.launch.command import run_job
from ftruntime.launch.job import Options
from ftruntime.launch.meeting import MeetingPoint
from ftruntime.launch.processes import ThisMachine, kill_all
from ftruntime.wire import Loop

from ..gpu.exchange import REAL_RANKS
from ..gpu.models import parse_gpus
from .faults import struck_file
from .forks import Forked, ForkServer
from .program import preload
from .rank import prepare, run_rank
from .report import Failure, Finding, report
from .settings import Rehearsal

LOOPBACK = "127.0.0.1"
INTERRUPT_S = 5.0
GRACE_S = 1.0  # after a rank has failed, for the one that caused it to say why
# Left in a shell, these would make placeholders join a real job.
OF_ANOTHER_JOB = "REPLICA REPLICAS STORE TOKEN JOURNALS CHECKPOINTS BEGIN_WITH INTERFACE EMULATE".split()


def launch(rehearsal: Rehearsal) -> int:
    """Returns the exit status. This process has mock GPUs afterwards. Raises ConfigError, BuildError."""
    rehearsal = dataclasses.replace(rehearsal, started_s=time.monotonic(), launcher_pid=os.getpid())
    for name in OF_ANOTHER_JOB:
        os.environ.pop(f"FTHSDP_{name}", None)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    machine = prepare(rehearsal)
    preload(rehearsal.command)
    with contextlib.closing(ForkServer(partial(run_rank, rehearsal, machine))) as server:
        return _run_replicas(rehearsal, server) if rehearsal.replicas else _run_once(rehearsal, server)


def _rank_variables(rehearsal: Rehearsal, rank: int) -> dict[str, str]:
    on_host = min(parse_gpus(rehearsal.gpus)[1], rehearsal.ranks)
    return {
        "RANK": str(rank),
        "WORLD_SIZE": str(rehearsal.ranks),
        "LOCAL_RANK": str(rank % on_host),
        "LOCAL_WORLD_SIZE": str(on_host),
        "GROUP_RANK": str(rank // on_host),
        REAL_RANKS: ",".join(map(str, rehearsal.real_ranks)) if rehearsal.folded else "",
    }


def _run_replicas(rehearsal: Rehearsal, server: ForkServer) -> int:
    def start(command: list[str], environment: dict[str, str], stderr: IO[bytes]) -> Forked:
        rank = rehearsal.real_ranks[int(environment["RANK"])]
        replica, life = int(environment["FTHSDP_REPLICA"]), int(environment["FTHSDP_LIFE"])
        folder, indices = rehearsal.folder, range(len(rehearsal.faults))
        struck = sum(struck_file(folder, index, replica).exists() for index in indices)
        if rank == 0 and life > struck and not any(struck_file(folder, index).exists() for index in indices):
            text = f"its replica restarted without a fault; see {rehearsal.folder / 'errors'}"
            report(rehearsal.folder, Finding(f"{replica}/0", text))
        return server.start(environment | _rank_variables(rehearsal, rank), stderr.fileno())

    options = Options(
        command=rehearsal.command, replicas=rehearsal.replicas, ranks=len(rehearsal.real_ranks),
        folder=rehearsal.folder, history=True, rest=0.1, tries=1 + len(rehearsal.faults),
    )  # fmt: skip
    return run_job(options, start)


def _run_once(rehearsal: Rehearsal, server: ForkServer) -> int:
    """The first failure ends all ranks. A single rank gets none of torchrun's variables."""
    loop, processes = Loop(), dict[int, Forked]()
    meeting = MeetingPoint(loop, LOOPBACK)
    of_torchrun = {
        "MASTER_ADDR": LOOPBACK,
        "MASTER_PORT": str(meeting.endpoint.port),
        "TORCHELASTIC_USE_AGENT_STORE": "True",
        "TORCHELASTIC_RESTART_COUNT": "0",
    }

    def exited(rank: int) -> None:
        if status := processes[rank].poll():
            report(rehearsal.folder, Failure(str(rank), f"exit status {status}"))
            loop.after(GRACE_S, loop.stop)
        if all(process.poll() is not None for process in processes.values()):
            loop.stop()

    try:
        for rank in rehearsal.real_ranks:
            own = of_torchrun | _rank_variables(rehearsal, rank) if rehearsal.ranks > 1 else {}
            processes[rank] = server.start({**os.environ, **own}, 2)
            ThisMachine(loop).watch(processes[rank], partial(exited, rank))
        loop.run()
    except KeyboardInterrupt:  # the ranks print where they were
        running = [process for process in processes.values() if process.poll() is None]
        for process in running:
            os.kill(process.pid, signal.SIGINT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            for process in running:
                process.wait(INTERRUPT_S)
        raise
    finally:
        kill_all(processes.values())
    return int(any(process.poll() for process in processes.values()))
