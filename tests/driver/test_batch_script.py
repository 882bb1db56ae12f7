"""The batch script for Slurm requeues its job only when the job runs without the host of that script."""

from __future__ import annotations

import os
import re
import subprocess

import pytest

from tests.stores.served import ROOT

EXAMPLE = ROOT / "examples/cluster/train.sbatch"
# Slurm's commands for one task of job 7, which has time to ask twice.
STAND_INS = {
    "python": "echo 127.0.0.1",
    "fthsdp": 'echo "fthsdp $1"',
    "srun": 'while [[ $1 = -* ]]; do shift; done; exec "$@"',
    "sleep": "echo >>sleeps; (($(wc -l <sleeps) <= 3))",
    "squeue": '[[ $JOB && ($* != *"-t "* || $* = *"-t $STATE "*) ]] && echo "$JOB"',
    "scontrol": 'if [[ $1 = show ]]; then [[ $3 != unreadable ]] && tr , "\\n" <<<"$3"; else echo "$*"; fi',
}


@pytest.mark.parametrize(
    ("state", "job", "requeues"),
    [
        pytest.param("running", "h1 h2,h3", True, id="the batch host is lost"),
        pytest.param("running", "h1 h10,h11", True, id="other names begin with that of the lost host"),
        pytest.param("running", "h1 h1,h2,h3", False, id="no host is lost"),
        pytest.param("running", "h1 h1,h3", False, id="another host is lost"),
        pytest.param("running", "h4 h4,h5,h6", False, id="the job has already moved"),
        pytest.param("completing", "h1 h2,h3", False, id="the job is cancelled or ends"),
        pytest.param("running", "", False, id="the controller does not answer"),
        pytest.param("running", "h1 unreadable", False, id="the hosts cannot be listed"),
    ],
)
def test_the_job_is_requeued_only_if_it_runs_without_its_batch_host(tmp_path, state, job, requeues):
    for name, body in STAND_INS.items():
        (tmp_path / name).write_text(f"#!/bin/bash\n{body}\n")
        (tmp_path / name).chmod(0o755)
    slurm = {"SLURM_JOB_ID": "7", "SLURM_PROCID": "1", "SLURM_NTASKS": "3", "STATE": state, "JOB": job}
    variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}", **slurm}
    # This returns when the steps in the background have closed their output too.
    output = subprocess.check_output(["bash", EXAMPLE], cwd=tmp_path, env=variables, text=True, timeout=60)
    assert set(output.splitlines()) == {"fthsdp node", "fthsdp launch", *(["requeue 7"] if requeues else [])}


def test_the_guide_shows_the_commands_of_the_batch_script():
    def commands(script):
        return [line for line in script.splitlines() if line and not line.startswith("#")]

    guide = (ROOT / "docs/guides/cluster.md").read_text(encoding="utf-8")
    (shown,) = re.findall(r"^```sh\n(#!/bin/bash\n.*?)^```$", guide, re.M | re.S)
    assert commands(shown) == commands(EXAMPLE.read_text())
