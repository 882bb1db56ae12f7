"""Runs scripts as ``python train.py`` would, in forks of one process that has imported torch."""

from __future__ import annotations

import atexit
import contextlib
import gc
import json
import os
import random
import re
import runpy
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import NamedTuple

LIMIT_S = 240


class Ended(NamedTuple):
    status: int
    output: str

    def printed(self, tag):
        """Return what follows ``@tag`` in the lines of the output."""
        return re.findall(rf"@{tag} (.*)", self.output)


def slurm(requeues, job=7):
    return {"SLURM_JOB_ID": str(job), "SLURM_RESTART_COUNT": str(requeues)}


@contextlib.contextmanager
def interpreter():
    """Yield a function that runs ``train.py`` in a folder, with arguments and environment variables."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-P", __file__], text=True, **pipes) as server:

        def run(folder, *arguments, **variables):
            print(json.dumps([str(folder), arguments, variables]), file=server.stdin, flush=True)
            return Ended(int(server.stdout.readline()), (folder / "output").read_text())

        yield run


def _run(folder, arguments, variables):
    signal.alarm(LIMIT_S)
    os.chdir(folder)
    output = os.open("output", os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND)
    os.dup2(output, 1)
    os.dup2(output, 2)
    os.environ.update(variables)
    sys.argv = ["train.py", *arguments]
    sys.path[:0] = [folder, f"{folder}/site-packages"]
    for seed in (torch.seed, numpy.random.seed, random.seed):
        seed()
    status = 1
    try:
        try:
            runpy.run_path(str(Path(folder, "train.py")), run_name="__main__")
            status = 0
        except Exception:
            sys.excepthook(*sys.exc_info())
    except SystemExit as end:
        status = end.code or 0
    threading._shutdown()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    os._exit(status)


if __name__ == "__main__":
    import numpy
    import torch
    import torch._dynamo
    from hydra.core.plugins import Plugins

    from fthsdp import Trainer  # noqa: F401

    torch.set_num_threads(1)
    Plugins.instance()  # Hydra imports most of itself here
    gc.freeze()
    for line in sys.stdin:
        if not (pid := os.fork()):
            _run(*json.loads(line))
        print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)
