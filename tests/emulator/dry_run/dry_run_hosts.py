"""Rehearses a CUDA job on hosts made of network namespaces. It loses a rank and then a host. Needs root.

Each rank is a process that runs examples/rehearse.py on a mock GPU, and there is one spare host. A size that
cannot fit into memory is refused.
"""

import contextlib
import os
import statistics
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from emulator.dry_run.hosts import SUFFIX, check_memory
from ftruntime.protocol.errors import ConfigError
from tests.ftruntime.driver.launched import Launched
from tests.ftruntime.driver.namespace import namespace
from tests.ftruntime.launch.schedulers import EXAMPLES, Host, made_hosts
from tests.processes import FTHSDP

SCRIPT = ["--", EXAMPLES.parent / "rehearse.py", "--steps", 10**6]
PATIENCE_S = 3600.0


def rehearse(folder: Path, replicas: int, ranks: int, on_node: int) -> Iterator[str]:
    """Run the rehearsal, and yield a line for each stage. Raises ConfigError and AssertionError."""
    if replicas < 2 or on_node < 1 or ranks % on_node:
        raise ConfigError("a rehearsal needs at least two replicas, each of a whole number of nodes")
    nodes = replicas * ranks // on_node + 1
    check_memory(replicas * ranks, nodes)
    folder.mkdir(parents=True)
    with namespace(), made_hosts(folder, nodes) as hosts:
        job = Launched(folder, f"{hosts[0].address}:29651", FTHSDP_MOCK_GPU=f"h100:{on_node}")
        job.patience_s = PATIENCE_S
        with contextlib.closing(job):
            shape = [f"--replicas={replicas}", f"--ranks={ranks}", f"--ranks-per-node={on_node}"]
            cores = len(os.sched_getaffinity(0))  # all hosts share them
            shape.append(f"--slowdown={max(1, replicas * ranks / cores)}")
            began = time.monotonic()
            launcher = job.start(
                *hosts[0].enter, *FTHSDP, "launch", *shape, "--interface=eth0", "--folder=run"
            )
            for host in hosts:
                job.start(*host.enter, *FTHSDP, "node", "host0:29650", *SCRIPT)
            job.until(lambda: job.step or launcher.poll() is not None)
            assert job.step, job.output[-4000:]
            job.all_train(0)
            yield f"{replicas * ranks:,} ranks on {nodes} hosts train after {time.monotonic() - began:.0f} s"
            yield _memory(hosts)
            newest = max(host_of(job, hosts, 0).processes(), key=lambda process: process.create_time())
            yield recovery(job, "a rank", 0, newest.kill)
            victim = 1 if host_of(job, hosts, 1) is not hosts[0] else 0
            yield recovery(job, "a host", victim, host_of(job, hosts, victim).crash)
            assert job.exit_status(job.fthsdp("tell", folder / f"run{SUFFIX}", "stop")) == 0, job.output[
                -4000:
            ]
            assert job.exit_status(launcher) == 0, job.output[-4000:]
            yield f"{job.step} steps; fthsdp check passes after {time.monotonic() - began:.0f} s"


def host_of(job: Launched, hosts: list[Host], replica: int) -> Host:
    """Return the last host of ``replica``. The first of all hosts also runs the launcher."""
    names = {name.partition("/")[0] for name in job.status()["replicas"][replica]["hosts"]}
    return [host for host in hosts if host.name in names][-1]


def recovery(job: Launched, what: str, replica: int, fail: Callable[[], object]) -> str:
    """Let a part of ``replica`` fail, and wait until that replica, and no other, has returned."""
    before = job.incarnations
    expected = [number + (other == replica) for other, number in enumerate(before)]
    began = time.monotonic()
    fail()
    job.until(lambda: job.incarnations != before)
    job.until(lambda: [member.incarnation for member in job.head.end.contributors] == job.incarnations)
    assert job.incarnations == expected and not job.rollbacks, job.output[-4000:]
    return f"after the loss of {what}, all replicas train again in {time.monotonic() - began:.0f} s"


def _memory(hosts: list[Host]) -> str:
    processes = [process for host in hosts for process in host.processes()]
    sizes = [process.memory_full_info() for process in processes]
    own_mib = statistics.median(size.uss for size in sizes) / 2**20
    all_gib = sum(size.pss for size in sizes) / 2**30
    return f"the median process holds {own_mib:.0f} MiB of its own, and all together {all_gib:.1f} GiB"
