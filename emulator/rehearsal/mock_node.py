"""Gives mock GPUs to the ranks of a node."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from .children import Children
from .hosts import Hosts, described
from .launch import report_failure
from .origin import ForkedOrigin


@contextlib.contextmanager
def mock_ranks(gpus: str, command: tuple[str, ...]) -> Iterator[None]:
    """Return a context in which a node starts the ranks of ``command`` on mock GPUs.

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
            return environment

        with contextlib.closing(ForkedOrigin(learn_job, partial(report_failure, link))):
            yield
