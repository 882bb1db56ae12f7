"""Runs examples/cluster/train.sbatch through its time limit under a real Slurm. Needs root.

    python -m benchmarks.cluster.time_limit --folder limit

Slurm has one host, in a network namespace that has only loopback. The first job is requeued at its time
limit and by an operator, and is then stopped. The second job fails, and the third cannot save at its limit.
"""

import argparse
import os
import re
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

from ftruntime.launch.run_status import RunStatus
from tests.ftruntime.driver.namespace import namespace
from tests.ftruntime.launch.schedulers import EXAMPLES, shrunk
from tests.processes import ROOT, Processes

SCRIPT = ROOT / "tests/ftruntime/observe/ending_script.py"
# A requeued job waits for cred_expire. A job that asks for no memory gets too little for two steps.
SLURM_CONF = """ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmUser=root
AuthInfo=socket={folder}/munge.socket,cred_expire=5
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
DefMemPerNode=10
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd.pid
SlurmdParameters=config_overrides
SchedulerParameters=sched_interval=2
NodeName={host} NodeAddr=127.0.0.1 CPUs=2 RealMemory=4000
PartitionName=all Nodes=ALL Default=YES
"""
ONE_HOST = {
    "--nodes=9": "--nodes=1",
    "#SBATCH --gpus-per-node=8\n": "",
    "--ranks=16": "--ranks=1",
    "--ranks-per-node=8": "--ranks-per-node=1 --tries=1 --checkpoints=volume",
    "--replicas=4": "--replicas=1",
    "eth0": "lo",
    "NOTICE_SECONDS=100": "NOTICE_SECONDS=20",
}


class BatchJob:
    """The example, submitted from its own folder with the script's ``ways`` to end."""

    def __init__(self, site: Processes, name: str, *ways: str) -> None:
        self._site = site
        self.folder = site.folder / name
        self.folder.mkdir()
        (self.folder / "train.sbatch").write_text(shrunk((EXAMPLES / "train.sbatch").read_text(), **ONE_HOST))
        self.id = self.run("sbatch", "--parsable", "--output=output.txt", "train.sbatch", str(SCRIPT), *ways)

    def run(self, *command: str) -> str:
        return subprocess.check_output(command, cwd=self.folder, env=self._site.variables, text=True).strip()

    def facts(self) -> dict[str, str]:
        return dict(re.findall(r"(\w+)=(\S*)", self.run("scontrol", "show", "job", self.id)))

    def status(self) -> dict[str, Any]:
        return RunStatus(str(self.folder / "run"), "job").read()

    def trains(self) -> None:
        (ready := self.folder / "ready").unlink(missing_ok=True)
        self._site.until(ready.exists)

    def nears_its_limit(self) -> None:
        """Shorten the time limit so far that Slurm's signal is due."""
        self.run("scontrol", "update", f"JobId={self.id}", "TimeLimit=3")

    def leaves_its_host(self, what: str, state: str, restarts: int) -> dict[str, Any]:
        self._site.until(lambda: self.facts()["JobState"] not in ("RUNNING", "COMPLETING"), every_s=0.5)
        facts, found = self.facts(), self.status()
        saved = found.get("saved") or {"step": 0}
        print(
            f"{what}: Slurm says {facts['JobState']}, requeued {facts['Restarts']} times; "
            f"the status says {found['status']} at step {found['step']}, and step {saved['step']} is saved",
            flush=True,
        )
        assert (facts["JobState"], int(facts["Restarts"])) == (state, restarts)
        return found

    def continues_after(self, what: str, restarts: int) -> None:
        found = self.leaves_its_host(what, "PENDING", restarts)
        assert found["status"] == "stopped" and found["saved"]["step"] == found["step"]
        self.run("scontrol", "update", f"JobId={self.id}", "TimeLimit=60")
        self.trains()
        assert f"resumes from step {found['step']}" in (self.folder / "output.txt").read_text()


def start_slurm(site: Processes) -> None:
    folder = site.folder
    (folder / "slurm.conf").write_text(SLURM_CONF.format(folder=folder, host=socket.gethostname()))
    (folder / "munge.key").write_bytes(os.urandom(128))
    files = [f"--{kind}-file={folder}/munge.{kind}" for kind in ("key", "pid", "seed")]
    site.start("munged", "--foreground", "--force", f"--socket={folder}/munge.socket", *files)
    site.until((folder / "munge.socket").exists)
    site.start("slurmctld", "-D")
    site.start("slurmd", "-D")


def run_jobs(site: Processes) -> None:
    job = BatchJob(site, "long", "endless")
    job.trains()
    assert job.facts()["TRES"].count("mem=4000M") == 1, job.facts()
    for restarts in (1, 2):
        job.nears_its_limit()
        job.continues_after("the time limit", restarts)
    # The save must wait for its volume, since a quick one could outrun a SIGKILL from srun.
    volume = job.folder / "volume"
    away = volume.rename(job.folder / "away")
    volume.touch()
    job.run("scontrol", "requeue", job.id)  # the same signals as in a preemption
    site.sleep(6)
    volume.unlink()
    away.rename(volume)
    job.continues_after("scontrol requeue", 3)
    job.run("fthsdp", "tell", "run", "stop")
    job.leaves_its_host("fthsdp tell run stop", "COMPLETED", 3)

    job = BatchJob(site, "failing", "raises")
    site.until((job.folder / "run").exists)
    job.leaves_its_host("an exception", "FAILED", 0)

    job = BatchJob(site, "unsaved", "endless", "unsaved")
    job.trains()
    job.nears_its_limit()
    job.leaves_its_host("the time limit, and the save fails", "FAILED", 0)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--folder", type=Path, required=True)
    folder = parser.parse_args().folder.absolute()
    if folder.exists():
        parser.error(f"{folder} exists: name another --folder")
    with namespace(), Processes(folder, SLURM_CONF=str(folder / "slurm.conf")) as site:
        start_slurm(site)
        try:
            run_jobs(site)
        finally:  # Slurm's steps are no descendants of its daemons, and would stay
            subprocess.run(["scancel", "--user=root"], env=site.variables, check=False)
            site.until(lambda: not subprocess.check_output(["squeue", "-h"], env=site.variables), every_s=1)
    return 0


if __name__ == "__main__":
    sys.exit(main())
