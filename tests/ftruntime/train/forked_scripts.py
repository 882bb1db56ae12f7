"""Runs ``python train.py`` for the tests that have the mark ``FORKS``, and reads what it has printed."""

import os
import re
import subprocess
import sys
from typing import NamedTuple

import pytest

LIMIT_S = 240
FORKS = pytest.mark.forks("tests.ftruntime.train.hydra_preload")


class Ended(NamedTuple):
    status: int
    output: str

    def printed(self, tag):
        """Return what follows ``@tag`` in the lines of the output."""
        return re.findall(rf"@{tag} (.*)", self.output)


def slurm(requeues, job=7):
    return {"SLURM_JOB_ID": str(job), "SLURM_RESTART_COUNT": str(requeues)}


def run_script(folder, *arguments, **variables):
    """Run ``train.py`` in ``folder``. What the subfolder ``site-packages`` holds counts as installed."""
    command = [sys.executable, "train.py", *arguments]
    variables = os.environ | {"PYTHONPATH": str(folder / "site-packages")} | variables
    with (folder / "output").open("w") as output:
        ended = subprocess.run(
            command, cwd=folder, env=variables, stdout=output, stderr=output, timeout=LIMIT_S
        )
    return Ended(ended.returncode, (folder / "output").read_text())
