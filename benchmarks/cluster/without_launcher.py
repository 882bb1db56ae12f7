"""Takes a converted script and its plain loop through a kill and a SIGTERM, under each way to start them.

    python -m benchmarks.cluster.without_launcher                 writes without_launcher.md
    python -m benchmarks.cluster.without_launcher --only srun     one row; writes no page

It needs root for its hosts, which are network namespaces, and Slurm's slurmctld, slurmd and munge.
"""

import argparse
import contextlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from datetime import date
from pathlib import Path
from typing import Any

from benchmarks.cluster.schedulers import start_slurm
from benchmarks.pages import machine, markdown, write_measured
from tests.ftruntime.driver.launched import Launched
from tests.ftruntime.driver.namespace import namespace
from tests.ftruntime.launch.schedulers import Host, made_hosts
from tests.ftruntime.train.alone import SCRIPT, Site, through_faults, torchrun, torchrun_on

LOOPS = ("trainer", "plain")
BATCH = f"""#!/bin/sh
#SBATCH --nodes=2 --requeue --output=output.txt --open-mode=append
srun --kill-on-bad-exit {sys.executable} {SCRIPT} "$1" faults || scontrol requeue "$SLURM_JOB_ID"
"""


def by_python(site: Site, hosts: list[Host], loop: str) -> None:
    command = (sys.executable, SCRIPT, loop, "faults")
    site.start(*command)
    site.statuses()
    site.preempt(site.start(*command, **site.newest()).terminate)
    site.statuses()
    site.start(*command, **site.newest())
    site.statuses()


def by_torchrun(site: Site, hosts: list[Host], loop: str) -> None:
    through_faults(site, torchrun, loop)


def by_torchrun_on_hosts(site: Site, hosts: list[Host], loop: str) -> None:
    del site.variables["GLOO_SOCKET_IFNAME"]
    through_faults(site, lambda: torchrun_on(hosts[:2], site.folder), loop)


def by_accelerate(site: Site, hosts: list[Host], loop: str) -> None:
    launch = [sys.executable, "-m", "accelerate.commands.launch", "--multi_gpu", "--num_processes=2"]
    through_faults(site, lambda: [[*launch, "--max_restarts=1"]], loop)


def by_srun(site: Site, hosts: list[Host], loop: str) -> None:
    del site.variables["GLOO_SOCKET_IFNAME"]

    def slurm(*command: str) -> str:
        enter = [*hosts[0].enter[:-1], f"--wdns={site.folder}"]
        return subprocess.check_output([*enter, *command], env=site.variables, text=True).strip()

    def state() -> str:
        found = slurm("squeue", "--noheader", "--format=%r")
        if found == "BeginTime":  # Slurm would hold a requeued job for two minutes
            slurm("scontrol", "update", f"job={job}", "starttime=now")
        return found

    (site.folder / "train.sbatch").write_text(BATCH)
    (site.folder / "output.txt").touch()
    job = slurm("sbatch", "--parsable", "train.sbatch", loop)
    site.until(lambda: not state() or (site.folder / "waiting").exists(), every_s=1)
    site.preempt(lambda: slurm("scontrol", "requeue", job))  # which sends SIGTERM, as a preemption does
    site.until(lambda: not state(), every_s=1)


WAYS: dict[str, Callable[[Site, list[Host], str], None]] = {
    "python": by_python,
    "torchrun": by_torchrun,
    "torchrun on two hosts": by_torchrun_on_hosts,
    "accelerate launch": by_accelerate,
    "srun": by_srun,
}


@contextlib.contextmanager
def cluster(folder: Path, with_slurm: bool) -> Iterator[list[Host]]:
    with namespace(), made_hosts(folder) as hosts:
        os.environ["SLURM_CONF"] = str(folder / "slurm.conf")
        with contextlib.closing(Launched(folder, "127.0.0.1:9")) as daemons:
            if with_slurm:
                start_slurm(daemons, hosts)
            yield hosts


def new_site(folder: Path) -> contextlib.closing[Any]:
    return contextlib.closing(Site(folder, GLOO_SOCKET_IFNAME="lo"))


def baseline(folder: Path, loop: str, launcher: list[str]) -> str:
    """Return the weights of a run without faults."""
    with new_site(folder) as site:
        site.start(*launcher, SCRIPT, loop, "calm")
        site.statuses()
        return str(site.weights)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=WAYS)
    parser.add_argument("--loops", nargs="+", choices=LOOPS, default=LOOPS)
    options = parser.parse_args()
    ways = options.only or list(WAYS)
    rows = []
    baselines: dict[tuple[str, bool], str] = {}
    with tempfile.TemporaryDirectory() as top, cluster(Path(top), "srun" in ways) as hosts:
        for number, way in enumerate(ways):
            for loop in options.loops:
                folder = Path(top, f"{loop}-{number}")
                if (kind := (loop, way == "python")) not in baselines:
                    launcher = [sys.executable] if way == "python" else torchrun()[0]
                    baselines[kind] = baseline(folder / "baseline", loop, launcher)
                with new_site(folder) as site:
                    WAYS[way](site, hosts, loop)
                    same = "yes" if site.weights == baselines[kind] else "no"
                    assert len(site.starts) == 3, site.output
                    rows.append(
                        [way, "fthsdp" if loop == "trainer" else loop, *map(str, site.starts[1:]), same]
                    )
                print(*rows[-1], sep=" | ", flush=True)
    if len(rows) == len(WAYS) * len(LOOPS):
        head = ["start", "loop", "resumes after the kill from", "after SIGTERM from", "bitwise identical"]
        page = Path(__file__).with_suffix(".md")
        write_measured(page, f"{date.today().isoformat()}; {machine()}.\n\n{markdown(head, rows)}")


if __name__ == "__main__":
    main()
