"""Gives mock GPUs to the ranks of a node."""

import contextlib
import os
import signal
import time
from functools import partial
from pathlib import Path
from typing import Final

from ftruntime.launch.ranks.forks import Forked
from ftruntime.launch.ranks.processes import REAL_RANKS

from .children import Children
from .hosts import check_memory, described
from .launch import rank_variables, report_failure
from .origin import ForkedOrigin
from .placeholder_ranks import ignore_connections
from .report import Unfold, read_reports
from .scheduler import POLL_S, Main, run_in_fork
from .settings import DryRunSettings

NEXT_ATTEMPT_S: Final = 120.0  # for the launcher to decide whether the job starts again


class _NodeOrigin(ForkedOrigin):
    """Reads the dry run's settings from the job's folder, which a node learns from its launcher."""

    dry_run: DryRunSettings | None = None

    def __init__(self, gpus: str, command: tuple[str, ...], children: Children) -> None:
        self._command = command
        self._gpus = gpus
        self._children = children
        super().__init__(self._in_full_replica, _report_failure, sandbox=children.sandbox)

    def start(self, command: list[str], variables: dict[str, str], descriptor: int) -> Forked:
        if self.dry_run is None:
            folder = _folder_in(variables)
            job = described(folder, self._gpus).dry_run(self._command, folder)
            if job.nodes:
                placeholders = job.shape.ranks - job.processes
                check_memory(job.processes // job.nodes, 1, placeholders // job.nodes, job.replicas)
                ignore_connections()
                os.environ[REAL_RANKS] = ",".join(map(str, job.real_ranks))  # for the node's messages
            self._children.describe(job)
            self._children.sandbox.make(folder, self._command)
            self.dry_run = job
        return super().start(command, variables, descriptor)

    def _in_full_replica(self, environment: dict[str, str]) -> dict[str, str]:
        folder = _folder_in(environment)  # read again, since another launcher may have taken this node over
        job = described(folder, self._gpus).dry_run((), folder)
        return environment | rank_variables(job, int(environment["RANK"])) if job.folded else environment


def _report_failure(text: str) -> None:
    report_failure(_folder_in(dict(os.environ)), text)


def _folder_in(variables: dict[str, str]) -> Path:
    return Path(variables["FTHSDP_JOURNALS"]).parent


def run_mock_node(gpus: str, command: tuple[str, ...], node: Main) -> int:
    """Run ``node`` so that it starts the ranks of ``command`` on mock GPUs, and return its exit status.
    Raises ConfigError, BuildError and OSError."""
    with contextlib.closing(Children()) as children:
        return run_in_fork(partial(_serve, gpus, command, children, node), revives=True)


def _serve(gpus: str, command: tuple[str, ...], children: Children, node: Main) -> int:
    with contextlib.closing(_NodeOrigin(gpus, command, children)) as origin:
        status = node()
    if (ended := origin.dry_run) is not None:  # the launcher may repeat it, with the script at more ranks
        latest_s = time.monotonic() + NEXT_ATTEMPT_S
        while any(isinstance(r, Unfold) for r in read_reports(ended.folder)) and time.monotonic() < latest_s:
            time.sleep(10 * POLL_S)
        if described(ended.folder, ended.gpus).unfold != ended.unfold:
            os.kill(os.getpid(), signal.SIGKILL)  # ``run_in_fork`` replaces a killed node
    return status
