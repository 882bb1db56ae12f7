"""The batch script for Slurm requeues its job at its time limit, and when it has lost the script's host."""

import os
import re
import signal
import subprocess
from pathlib import Path

import pytest

from tests.ftruntime.stores.served import ROOT
from tests.processes import Processes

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


def stand_ins(folder, **others):
    """Write the commands into ``folder``, and return the variables of the batch script."""
    for name, body in (STAND_INS | others).items():
        (folder / name).write_text(f"#!/bin/bash\n{body}\n")
        (folder / name).chmod(0o755)
    slurm = {"SLURM_JOB_ID": "7", "SLURM_PROCID": "1", "SLURM_NTASKS": "3", "SLURMD_NODENAME": "h1"}
    return {"PATH": f"{folder}:{os.environ['PATH']}", **slurm}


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
    variables = stand_ins(tmp_path) | {"STATE": state, "JOB": job}
    # This returns when the steps in the background have closed their output too.
    output = subprocess.check_output(["bash", EXAMPLE], cwd=tmp_path, env=variables, text=True, timeout=60)
    assert set(output.splitlines()) == {"fthsdp node", "fthsdp launch", *(["requeue 7"] if requeues else [])}


# The launcher ends at SIGUSR1 with the status LAUNCH, and the status command with STATUS.
SIGNALLED = """[ $1 != status ] || exit $STATUS
[ $1 = launch ] || exit 0
trap 'kill $!; echo saved; exit $LAUNCH' USR1
/bin/sleep 600 & echo trains; wait"""


def awaits(process, *numbers):
    """Whether it has its traps and sleeps. Bash may put off a trap that comes just before its ``wait``."""
    status = Path(f"/proc/{process.pid}/status").read_text()
    (mask,) = re.findall(r"SigCgt:\s*(\w+)", status)
    return "State:\tS" in status and all(int(mask, 16) >> (number - 1) & 1 for number in numbers)


@pytest.mark.parametrize(
    ("number", "launch", "status", "requeues", "exit_status"),
    [
        pytest.param(signal.SIGUSR1, 1, 0, True, 0, id="it stops at the time limit"),
        pytest.param(signal.SIGUSR1, 0, 0, False, 0, id="it ends just then"),
        pytest.param(signal.SIGUSR1, 1, 1, False, 1, id="it fails just then"),
        pytest.param(signal.SIGUSR1, 3, 1, False, 1, id="it cannot save"),
        pytest.param(signal.SIGTERM, 1, 0, False, 1, id="it is cancelled"),
    ],
)
def test_a_job_is_requeued_at_its_time_limit_only_if_it_has_stopped(
    tmp_path, number, launch, status, requeues, exit_status
):
    variables = stand_ins(tmp_path, fthsdp=SIGNALLED, sleep="exit 1")
    with Processes(tmp_path, **variables, LAUNCH=str(launch), STATUS=str(status)) as job:
        script = job.start("bash", EXAMPLE)
        job.until_printed("trains")
        job.runs_until(lambda: awaits(script, signal.SIGUSR1, signal.SIGTERM))
        script.send_signal(number)
        assert job.exit_status(script) == exit_status
    assert job.output.splitlines() == ["trains", "saved", *["requeue 7"] * requeues]


def with_container(folder):
    """Write an image, and the batch script with the guide's options for it."""
    guide = (ROOT / "docs/cluster.md").read_text(encoding="utf-8")
    (lines,) = re.findall(r"^container=\(--.*?\)$", guide, re.M | re.S)
    assert f"# {' '.join(lines.split())}\n" in EXAMPLE.read_text()
    (folder / "train.sbatch").write_text(EXAMPLE.read_text().replace("\ncontainer=()", f"\n{lines}"))
    (folder / "image.sqsh").touch()


def steps(folder, usage=""):
    """Return the arguments of each srun that runs fthsdp, if ``usage`` is its help."""
    variables = stand_ins(folder, srun=f'[[ $1 = --help ]] && echo "{usage}" || echo "$*"')
    output = subprocess.check_output(["bash", "train.sbatch"], cwd=folder, env=variables, timeout=60)
    return [line for line in output.decode().splitlines() if " fthsdp " in line]


def test_a_rebuilt_image_gets_a_container_of_another_name(tmp_path):
    with_container(tmp_path)
    names = []
    for built in (1000, 1000, 2000):
        os.utime(tmp_path / "image.sqsh", (built, built))
        (name,) = set(re.findall(r"--container-name=(\S+)", " ".join(steps(tmp_path))))
        names.append(name)
    assert names[0] == names[1] != names[2]


@pytest.mark.parametrize("usage", ["", "--ignore-signals=signals..."], ids=["Slurm 22.05", "Slurm 26.05"])
def test_srun_ignores_sigterm_if_it_can(tmp_path, usage):
    with_container(tmp_path)
    assert ["--ignore-signals=TERM" in step for step in steps(tmp_path, usage)] == [bool(usage)] * 2


def test_with_the_guides_container_every_command_of_fthsdp_and_none_of_slurm_runs_in_it(tmp_path):
    with_container(tmp_path)
    srun = f"[[ $* != *--container-image=* ]] || export IMAGE=1; {STAND_INS['srun']}"
    says = 'echo "${0##*/} ${IMAGE:-0}" >>ran'
    variables = stand_ins(tmp_path, srun=srun, python=says, fthsdp=says, squeue=says)
    subprocess.check_output(["bash", "train.sbatch"], cwd=tmp_path, env=variables, timeout=60)
    assert set((tmp_path / "ran").read_text().splitlines()) == {"python 1", "fthsdp 1", "squeue 0"}


def test_the_guide_shows_the_commands_of_the_batch_script():
    def commands(script):
        return [line for line in script.splitlines() if line and not line.startswith("#")]

    guide = (ROOT / "docs/cluster.md").read_text(encoding="utf-8")
    (shown,) = re.findall(r"^```sh\n(#!/bin/bash\n.*?)^```$", guide, re.M | re.S)
    assert commands(shown) == commands(EXAMPLE.read_text())
