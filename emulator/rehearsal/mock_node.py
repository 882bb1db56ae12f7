"""Starts the ranks of a node with mock GPUs, as forks of one process that has installed them."""

from __future__ import annotations

import contextlib
import importlib
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import IO

from ftruntime.launch.forks import Forked, ForkServer
from ftruntime.launch.local_ranks import StartRank

from .children import Children
from .hosts import Hosts, described
from .program import preload
from .rank import prepare, run_rank


@contextlib.contextmanager
def mock_ranks(gpus: str, command: tuple[str, ...]) -> Iterator[StartRank]:
    """Install mock GPUs in this process, and yield the function with which a node starts ``command``.

    The mock is told its folder now, before the node has threads, and the job's is unknown until the launcher
    has answered. So it gets a link, which is redirected then. Raises ConfigError, BuildError and OSError.
    """
    with tempfile.TemporaryDirectory(prefix="fthsdp-node-") as scratch:
        link = Path(scratch, "job")
        link.symlink_to(scratch)
        machine = prepare(Hosts(gpus, replicas=1, ranks=1, slowdown=1.0).rehearsal(command, link))
        with contextlib.closing(Children()) as children:
            preload(command)
            with contextlib.suppress(ImportError):  # the ranks then use another all-reduce
                importlib.import_module(".mock_ftar", __package__)
            with contextlib.closing(ForkServer(partial(run_rank, machine=machine))) as server:

                def start(command: list[str], environment: dict[str, str], stderr: IO[bytes]) -> Forked:
                    folder = Path(environment["FTHSDP_JOURNALS"]).parent
                    rehearsal = described(folder, gpus).rehearsal(tuple(command), folder)
                    if link.readlink() != folder:
                        link.unlink()
                        link.symlink_to(folder)
                        children.describe(rehearsal)
                    return server.start(rehearsal, environment, stderr.fileno())

                yield start
