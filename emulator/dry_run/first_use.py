"""Compiles the libraries of a first dry run side by side, while the command imports torch."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from typing import Final

from ftruntime.launch.ranks.parent_death import bound
from ftruntime.observe import echo

from ..gpu.build import backend_needs_compiling

MOCK: Final = "from emulator.gpu.build import build_backend; build_backend()"
FTAR_LOOP: Final = "from ftruntime.ftar.native.loop import library; library()"


@contextlib.contextmanager
def compiling_ahead(has_replicas: bool) -> Iterator[None]:
    """Start the compilers if the mock is not in the cache. Whoever needs a library then waits for its lock in
    the cache. If it is missing after that, they compile it again and report the error."""
    programs = [MOCK, *([FTAR_LOOP] if has_replicas else [])] if backend_needs_compiling() else []
    if programs:
        echo("Compiling the mock GPUs (first run only, about 40 s)")
    quiet = subprocess.DEVNULL
    commands = (bound([sys.executable, "-P", "-c", program]) for program in programs)
    builders = [subprocess.Popen(each, stdout=quiet, stderr=quiet, process_group=0) for each in commands]
    try:
        yield
    finally:
        for builder in builders:
            if builder.poll() is None:
                os.killpg(builder.pid, signal.SIGINT)  # it ends its compiler, and removes its files
                with contextlib.suppress(subprocess.TimeoutExpired):
                    builder.wait(1.0)
