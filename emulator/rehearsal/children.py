"""Passes mock GPUs on to the processes that a rehearsed program starts.

A temporary folder goes first on ``PATH``, ``PYTHONPATH`` and ``LD_LIBRARY_PATH``. It holds ``nvidia-smi``,
NVML, the rehearsal's settings, and ``child_site.py`` as Python's ``sitecustomize``.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import shlex
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from ..gpu import management
from .child_site import SETTINGS
from .settings import Rehearsal


class Children:
    """The folder through which children inherit the mock. Raises BuildError and OSError."""

    def __init__(self) -> None:
        nvml = management.build_nvml()
        self._earlier = _child_pids()
        self._folder = folder = Path(tempfile.mkdtemp(prefix="fthsdp-mock-gpu-"))
        (folder / management.NVML).symlink_to(nvml)
        shutil.copy(Path(__file__).with_name("child_site.py"), folder / "sitecustomize.py")
        command = shlex.join([sys.executable, "-m", management.__name__])
        (folder / "nvidia-smi").write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        (folder / "nvidia-smi").chmod(0o700)
        for name in ("PATH", "PYTHONPATH", "LD_LIBRARY_PATH"):
            os.environ[name] = os.pathsep.join(filter(None, (str(folder), os.environ.get(name))))

    def describe(self, rehearsal: Rehearsal) -> None:
        """Store the settings that children read from now on."""
        (self._folder / SETTINGS).write_bytes(pickle.dumps(rehearsal))

    def close(self) -> None:
        """Kill the processes that the program has left behind, and delete the folder.

        This process has adopted them as their subreaper. Those of torchrun have sessions of their own.
        """
        while left := _child_pids() - self._earlier:
            for pid in left:
                with contextlib.suppress(OSError):
                    os.kill(pid, signal.SIGKILL)
                    os.waitpid(pid, 0)
                    continue
                self._earlier.add(pid)
        shutil.rmtree(self._folder, ignore_errors=True)


def _child_pids() -> set[int]:
    pids = set()
    for status in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            if int(status.read_bytes().rpartition(b")")[2].split()[1]) == os.getpid():
                pids.add(int(status.parent.name))
    return pids
