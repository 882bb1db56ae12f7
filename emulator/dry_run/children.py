"""Makes mock GPUs available to the ranks of ``fthsdp run`` and to their subprocesses.

Each Python process installs them through the launcher's start-up hook. A temporary folder is put first on
``PATH`` and ``LD_LIBRARY_PATH``, and holds a mock ``nvidia-smi``, a mock NVML and the run's settings.
"""

import contextlib
import ctypes
import os
import pickle
import shlex
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from ftruntime.launch.hook import HOOK, hook_variables
from ftruntime.launch.ranks.forks import PR_SET_CHILD_SUBREAPER

from ..gpu import management
from ..gpu.build import build_backend
from ..gpu.models import VISIBLE_DEVICES
from ._orphans import child_pids
from ._sandbox import Sandbox
from .settings import SETTINGS_VARIABLE, DryRunSettings

SETTINGS = "rehearsal.pickle"


class Children:
    """Sets up the folder and variables that give child processes mock GPUs, and the ``sandbox`` for ranks.
    Raises BuildError and OSError."""

    def __init__(self, has_gpus: bool = True) -> None:
        if has_gpus:
            nvml = management.build_nvml()  # first, since another process may be compiling the rest
            build_backend()  # here, so that an error is reported once
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)
        self._earlier = child_pids()
        self._folder = folder = Path(tempfile.mkdtemp(prefix="fthsdp-mock-gpu-"))
        self.sandbox = Sandbox(folder / "tmp")
        os.environ[SETTINGS_VARIABLE] = str(folder / SETTINGS)
        os.environ.update(hook_variables("emulator.dry_run.rank"))
        if not has_gpus:
            os.environ[VISIBLE_DEVICES] = ""
            return
        (folder / management.NVML).symlink_to(nvml)
        command = shlex.join([sys.executable, "-m", f"_fthsdp.{management.__name__}"])
        # Only ranks have mock GPUs. A node asks too, and should not wait for an interpreter to learn that.
        check = f'[ -n "${management.VARIABLE}" ] || {{ echo "No devices were found" >&2; exit 6; }}'
        (folder / "nvidia-smi").write_text(f'#!/bin/sh\n{check}\nexec {command} "$@"\n')
        (folder / "nvidia-smi").chmod(0o700)
        for name in ("PATH", "LD_LIBRARY_PATH"):
            os.environ[name] = os.pathsep.join(filter(None, (str(folder), os.environ.get(name))))
        os.environ.pop(VISIBLE_DEVICES, None)  # it names this machine's own GPUs

    def describe(self, dry_run: DryRunSettings) -> None:
        """Write the run's settings to the file from which new child processes read them."""
        (self._folder / SETTINGS).write_bytes(pickle.dumps(dry_run))

    def close(self) -> None:
        """Kill the processes that the program has left behind, and delete the temporary folder.

        As their subreaper, this process adopts them all, even torchrun's workers in their separate sessions.
        """
        while left := child_pids() - self._earlier:
            for pid in left:
                with contextlib.suppress(OSError):
                    os.kill(pid, signal.SIGKILL)
                    os.waitpid(pid, 0)
                    continue
                self._earlier.add(pid)
        self.sandbox.close()
        del os.environ[HOOK]  # it needs the folder
        shutil.rmtree(self._folder, ignore_errors=True)
