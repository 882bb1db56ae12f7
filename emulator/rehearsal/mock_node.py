"""Gives mock GPUs to the ranks of a node."""

from __future__ import annotations

import contextlib
import tempfile
from functools import partial
from pathlib import Path

from .children import Children
from .hosts import Hosts, described
from .launch import rank_environment, report_failure
from .light_ranks import ignore_connections
from .origin import ForkedOrigin
from .scheduler import Main, keep_node


def run_mock_node(gpus: str, command: tuple[str, ...], node: Main) -> int:
    """Run ``node`` so that it starts the ranks of ``command`` on mock GPUs, and return its exit status.

    The mock needs a folder now, but the job's folder is unknown until the launcher has answered. So the mock
    gets a symbolic link, which is redirected then. Raises ConfigError, BuildError and OSError.
    """
    with (
        tempfile.TemporaryDirectory(prefix="fthsdp-node-") as scratch,
        contextlib.closing(Children()) as children,
    ):
        link = Path(scratch, "job")
        link.symlink_to(scratch)
        children.describe(Hosts(gpus, replicas=1, ranks=1, slowdown=1.0).rehearsal(command, link))

        def learn_job(environment: dict[str, str]) -> dict[str, str]:
            folder = Path(environment["FTHSDP_JOURNALS"]).parent
            rehearsal = described(folder, gpus).rehearsal(command, folder)
            if link.readlink() != folder:
                link.unlink()
                link.symlink_to(folder)
                children.describe(rehearsal)
            if rehearsal.nodes:
                ignore_connections()
            return rank_environment(rehearsal, environment) if rehearsal.folded else environment

        def main() -> int:
            with contextlib.closing(ForkedOrigin(learn_job, partial(report_failure, link))):
                return node()

        return keep_node(main)
