"""Runs an example of examples/cluster, loses a node, gives notice, and checks the job. Needs root.

    python -m benchmarks.cluster.schedulers slurm --folder on-slurm

slurm        a real slurmctld, and five slurmds under two switches, on hosts made of network namespaces
kubernetes   the commands of the pods on such hosts, without Kubernetes; the launcher also moves
ray          a real Ray on such hosts; the lost host returns as the spare, and a second one is lost

The examples are shrunk to two replicas of two nodes and one spare, and train a small model without GPUs.
With --rehearse, Slurm and Ray run examples/rehearse.py on mock GPUs instead (docs/dry-runs.md).
"""

import argparse
import contextlib
import itertools
import os
import sys
from collections.abc import Callable
from pathlib import Path

from emulator.dry_run.hosts import SUFFIX
from ftruntime.stores.query import CONNECT, kept_token
from tests.emulator.dry_run.dry_run_hosts import host_of, recovery
from tests.ftruntime.driver.launched import SCRIPT, Launched
from tests.ftruntime.driver.namespace import namespace
from tests.ftruntime.launch.schedulers import (
    EXAMPLES,
    NODES,
    Host,
    assert_saved,
    lose_a_host,
    made_hosts,
    shrunk,
    start_pods,
)

SLURM_CONF = """ClusterName=test
SlurmctldHost=host0
SlurmUser=root
AuthInfo=socket={folder}/munge.socket
ProctrackType=proctrack/linuxproc
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/%n.pid
SlurmdTimeout=30
TopologyPlugin=topology/tree
SlurmdParameters=config_overrides
NodeName=host[0-{last}] CPUs=3
PartitionName=all Nodes=ALL Default=YES
"""
# The order of the hosts' names would put every replica under both switches.
TOPOLOGY_CONF = """SwitchName=even Nodes={even}
SwitchName=odd Nodes={odd}
SwitchName=spine Switches=even,odd
"""
# With this on, Ray's processes look for their address on the route to a public name server. They are told
# theirs, so only the command that joins a cluster has it on, and that takes the route to the head.
RAY_CLUSTER = "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"
RAY_START = f"""import os, ray.scripts.scripts
os.environ["{RAY_CLUSTER}"] = "0"
ray._private.services.get_node_ip_address.__defaults__ = ("10.77.0.1:6379",)
ray.scripts.scripts.main()
"""
MOCK_GPU = "FTHSDP_MOCK_GPU"


def script() -> list[str]:
    """Return the job's script and its arguments."""
    return [str(EXAMPLES.parent / "rehearse.py"), "--steps=1000000"] if MOCK_GPU in os.environ else SCRIPT[1:]


def lose_one(job: Launched, hosts: list[Host]) -> Host:
    """Crash a host, wait until its replica is back, and return it."""
    if MOCK_GPU not in os.environ:
        return lose_a_host(job, hosts)
    replica = int(host_of(job, hosts, 0) is hosts[0])  # the first host runs the launcher
    victim = host_of(job, hosts, replica)
    print(recovery(job, "a host", replica, victim.crash))
    return victim


def watched(site: Launched, address: str) -> Launched:
    """The job that a scheduler starts in the folder ``run``, with a token of its own."""
    folder = site.folder / f"run{SUFFIX if MOCK_GPU in os.environ else ''}"
    site.until((folder / CONNECT).exists)
    (folder / "output.txt").symlink_to(site.folder / "output.txt")
    job = Launched(folder, f"{address}:29651", kept_token(folder, "job"))
    job.all_train()
    return job


def start_slurm(site: Launched, hosts: list[Host]) -> None:
    """Start Slurm's controller on the first of ``hosts``, and its daemon on each."""
    folder, first = site.folder, hosts[0].enter
    (folder / "slurm.conf").write_text(SLURM_CONF.format(folder=folder, last=len(hosts) - 1))
    even, odd = (",".join(host.name for host in hosts[start::2]) for start in (0, 1))
    (folder / "topology.conf").write_text(TOPOLOGY_CONF.format(even=even, odd=odd))
    (folder / "munge.key").write_bytes(os.urandom(128))
    files = [f"--{kind}-file={folder}/munge.{kind}" for kind in ("key", "pid", "seed")]
    site.start(*first, "munged", "--foreground", "--force", f"--socket={folder}/munge.socket", *files)
    site.until((folder / "munge.socket").exists)
    site.start(*first, "slurmctld", "-D")
    for host in hosts:
        site.start(*host.enter, "slurmd", "-D")


def slurm(site: Launched, hosts: list[Host]) -> Launched:
    folder, first = site.folder, hosts[0].enter
    start_slurm(site, hosts)
    without_gpus = {"--nodes=9": f"--nodes={NODES}", "#SBATCH --gpus-per-node=8\n": ""}
    (folder / "train.sbatch").write_text(shrunk((EXAMPLES / "train.sbatch").read_text(), **without_gpus))
    submit = [
        "sbatch",
        "--wait",
        "--time=6",
        "--no-requeue",  # time_limit.py follows a job through that
        "--output=output.txt",
        "--open-mode=append",
        "train.sbatch",
        *script(),
    ]
    submitted = site.start(*first, *submit)
    job = watched(site, hosts[0].address)
    if MOCK_GPU not in os.environ:
        even, odd = ({host.replica() for host in hosts[first::2]} - {None} for first in (0, 1))
        assert len(even) == len(odd) == 1, "a replica lies under two switches"
        print(
            f"replica {min(even)} lies under one switch, and replica {min(odd)} under the other", flush=True
        )
    victim = lose_one(job, hosts)
    lives = job.incarnations
    job.until(lambda: f"Removing failed node {victim.name}" in site.output)
    job.all_train(20)
    assert job.incarnations == lives
    job.exit_status(submitted)  # Slurm sends the notice, three or four minutes before the time limit
    return job


def kubernetes(site: Launched, hosts: list[Host]) -> Launched:
    job = Launched(site.folder / "run", f"{hosts[0].address}:29651")
    launcher = start_pods(job, hosts[0], hosts)
    job.all_train()
    victim = lose_a_host(job, hosts, silently=True)
    lives, head, names = (
        job.incarnations,
        next(host for host in hosts[1:] if host is not victim),
        site.folder / "hosts",
    )
    launcher.kill()  # it comes back, with its store, under its name at another address
    names.write_text(names.read_text().replace(f"{hosts[0].address} fthsdp", f"{head.address} fthsdp"))
    launcher = start_pods(job, head, [])
    job.follow(f"{head.address}:29651")
    job.sleep(15)
    job.all_train()
    assert job.incarnations == lives
    for process in job.processes:  # as kubectl delete does
        process.terminate()
    job.exit_status(launcher)
    return job


def start_ray(site: Launched, hosts: list[Host]) -> tuple[dict[str, str], Callable[..., None]]:
    """Start Ray, with one CPU on each host. Return a client's variables, and a function that adds a host."""
    # With this file Ray asks no cloud's metadata service.
    (site.folder / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
    (site.folder / "output.txt").touch()
    head = f"{hosts[0].address}:6379"
    variables = {"HOME": str(site.folder), RAY_CLUSTER: "0", "RAY_USAGE_STATS_ENABLED": "0"}
    variables |= {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": os.urandom(32).hex()}

    def start(host: Host, *role: str, watcher: Launched = site) -> None:
        started = site.output.count("Ray runtime started")
        site.start(
            *host.enter, sys.executable, "-u", "-c", RAY_START, "start", *role, "--block", "--num-cpus=1",
            f"--node-ip-address={host.address}", "--object-store-memory=80000000",
            **{**variables, RAY_CLUSTER: "0" if "--head" in role else "1"},
        )  # fmt: skip
        watcher.until(lambda: site.output.count("Ray runtime started") > started)

    start(hosts[0], "--head", "--include-dashboard=false")
    for host in hosts[1:]:
        start(host, f"--address={head}")
    return variables | {"RAY_ADDRESS": head}, start


def ray(site: Launched, hosts: list[Host]) -> Launched:
    variables, start = start_ray(site, hosts)
    head = variables["RAY_ADDRESS"]
    shape = ["--replicas=2", "--ranks=2", "--ranks-per-node=1", "--cpu", f"--folder={site.folder}/run"]
    command = [sys.executable, EXAMPLES / "train_ray.py", *shape, "--", *script()]
    driver = site.start(*hosts[0].enter, *command, **variables)
    job = watched(site, hosts[0].address)
    start(lose_one(job, hosts), f"--address={head}", watcher=job)  # repaired: Ray runs the lost task there
    lose_one(job, hosts)
    driver.terminate()
    job.exit_status(driver)
    return job


def main() -> int:
    schedulers = {"slurm": slurm, "kubernetes": kubernetes, "ray": ray}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("scheduler", choices=schedulers)
    parser.add_argument("--folder", type=Path, required=True)
    parser.add_argument("--rehearse", action="store_true", help="on mock GPUs")
    options = parser.parse_args()
    if options.rehearse:
        if options.scheduler == "kubernetes":
            parser.error("--rehearse needs slurm or ray")
        os.environ[MOCK_GPU] = "h100:1"
    folder = options.folder.absolute()
    if folder.exists():
        parser.error(f"{folder} exists: name another --folder")
    folder.mkdir(parents=True)
    with namespace(), made_hosts(folder) as hosts:
        site = Launched(folder, "127.0.0.1:9", SLURM_CONF=str(folder / "slurm.conf"))
        with contextlib.closing(site):
            job = schedulers[options.scheduler](site, hosts)
            assert_saved(job)
            status = job.exit_status(job.fthsdp("check", job.folder))
    gap = max(b - a for a, b in itertools.pairwise(job.commit_times))
    print(f"{job.step} steps, the last one saved; at most {gap:.1f} s between two; fthsdp check: {status}")
    return status


if __name__ == "__main__":
    sys.exit(main())
