"""Runs a drawn job on a cluster on loopback.

``nodes`` has a node for each rank, and ``spare`` one more. ``etcd`` is another store,
``torchrun`` is another launcher, and with ``none`` the script runs alone. With ``warm`` the launcher starts
ranks in its own way, which costs an import of torch; otherwise they are forks of the test's server.
"""

import contextlib
import importlib.util
import os
import shutil
import signal
import socket
import sys
import time
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from conformance.crashtest import services
from conformance.crashtest.records import REPAIRED, probe_settings
from conformance.crashtest.submission import run_as_shipped, run_observed, run_with_forked_ranks
from conformance.whole_jobs.recipe import Recipe
from ftruntime.launch.command import launch as launch_command
from tests.jobs.campaign.draw import INTERPRETED, WITH_NODES
from tests.processes import free_port

from .draw import CLUSTERS

LOOPBACK: Final = "127.0.0.1"
START_S: Final = 60.0
POLL_S: Final = 0.1
RESTART_S: Final = 1.0
NODE: Final = "node"
TORCHRUN: Final = "torchrun"
Main = Callable[[], int]
HAS_ETCD: Final = bool(shutil.which("etcd") and importlib.util.find_spec("aetcd"))

if HAS_ETCD:  # the fork server imports this file, which saves each rank half a second
    importlib.import_module("ftruntime.stores.etcd")


def available_clusters() -> list[str]:
    return [cluster for cluster in CLUSTERS if HAS_ETCD or cluster != "etcd"]


class Cluster:
    """Runs services in forks of this process, and restarts those that die, as Kubernetes would."""

    def __init__(self) -> None:
        settings = probe_settings()
        assert settings is not None, "only a crash test starts a cluster"
        self._run = Path(settings.folder)
        self._running: dict[int, tuple[str, Main]] = {}
        self._resting: list[tuple[float, str, Main]] = []
        self.spare: Main | None = None  # a node that joins when the operator asks for one

    def start(self, name: str, main: Main) -> None:
        if (pid := os.fork()) == 0:
            _exit_with(main)
        self._running[pid] = name, main
        services.register(self._run, services.node_name(pid) if name == NODE else name, pid)

    def wait(self, awaited: str) -> int:
        """Return the worst exit status of the services named ``awaited``. They get this process's SIGTERM,
        and are restarted only if they are killed."""
        signal.signal(signal.SIGTERM, lambda *_: self._pass_notice_on(awaited))
        statuses: list[int] = []
        left = sum(name == awaited for name, _ in self._running.values())
        while len(statuses) < left:
            self._start_due()
            pid, status = os.waitpid(-1, os.WNOHANG) if self._running else (0, 0)
            if pid not in self._running:
                time.sleep(POLL_S)
                continue
            name, main = self._running.pop(pid)
            if name == awaited and os.WIFEXITED(status):
                statuses.append(os.WEXITSTATUS(status))
            else:
                self._resting.append((time.monotonic() + RESTART_S, name, main))
        return max(statuses)

    def _start_due(self) -> None:
        while self._resting and self._resting[0][0] <= time.monotonic():
            self.start(*self._resting.pop(0)[1:])
        if self.spare is not None and (self._run / REPAIRED).exists():
            self.start(NODE, self.spare)
            self.spare = None

    def _pass_notice_on(self, awaited: str) -> None:
        for pid in [pid for pid, (name, _) in self._running.items() if name == awaited]:
            os.kill(pid, signal.SIGTERM)


def launch(recipe: Recipe, arguments: list[str]) -> int:
    """Do on the recipe's cluster what ``fthsdp launch`` would do with ``arguments``, and return the status.

    The processes are killed with the submission. An etcd keeps its data in the job's scratch folder.
    """
    split = arguments.index("--")
    folder = launch_command.make_context("launch", list(arguments)).params["folder"]
    program = arguments[split + 1 :]
    if recipe.cluster in ("none", TORCHRUN):
        os.environ["FTHSDP_CHECKPOINTS"] = str(folder / "checkpoints")
    if recipe.sums == INTERPRETED:
        os.environ["TRITON_INTERPRET"] = "1"
    if recipe.cluster == "none":
        return run_observed(program)
    if recipe.cluster == "warm":
        return run_as_shipped(arguments)
    cluster = Cluster()
    port = free_port()
    if recipe.cluster == TORCHRUN:
        cluster.start(services.STORE, partial(_serve, "--folder", str(folder / "store"), "--port", str(port)))
        for replica in range(recipe.replicas):
            cluster.start(TORCHRUN, partial(_torchrun, recipe, replica, port, program))
        return cluster.wait(TORCHRUN)
    if recipe.cluster in WITH_NODES:
        cluster.spare = partial(run_with_forked_ranks, NODE, [f"{LOOPBACK}:{port}", "--", *program])
        for _ in range(recipe.replicas * recipe.ranks + (recipe.cluster == "spare")):
            cluster.start(NODE, cluster.spare)
        own = f"--ranks-per-node 1 --interface {LOOPBACK} --port {port} --store-port {free_port()}".split()
    else:
        cluster.start(services.STORE, partial(_etcd, port, free_port()))
        _wait_for(port)
        del os.environ["FTHSDP_TOKEN"]  # an external store knows a job by its token, which the folder keeps
        own = ["--store", f"etcd://{LOOPBACK}:{port}", "--", *program]
    cluster.start(services.LAUNCHER, partial(run_with_forked_ranks, "launch", [*arguments[:split], *own]))
    return cluster.wait(services.LAUNCHER)


def _exit_with(main: Main) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    status = 1
    try:
        status = main()
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(status)


def _serve(*arguments: str) -> int:
    from ftruntime.stores import serve

    return serve.main(list(arguments))


def _torchrun(recipe: Recipe, replica: int, store_port: int, program: list[str]) -> int:
    """Run torchrun's agent for one replica, as the manual shows, but with ranks that are forks."""
    launcher: Any = importlib.import_module("torch.distributed.launcher")
    os.environ.update(
        FTHSDP_REPLICA=str(replica),
        FTHSDP_REPLICAS=str(recipe.replicas),
        FTHSDP_STORE=f"{LOOPBACK}:{store_port}",
    )
    config = launcher.LaunchConfig(
        min_nodes=1,
        max_nodes=1,
        nproc_per_node=recipe.ranks,
        rdzv_backend="c10d",
        rdzv_endpoint=f"{LOOPBACK}:0",
        local_addr=LOOPBACK,
        max_restarts=10,
        start_method="fork",
    )
    launcher.elastic_launch(config, _rank_under_torchrun)(program)
    return 0


def _rank_under_torchrun(program: list[str]) -> None:
    if status := run_observed(program):
        sys.exit(status)


def _etcd(port: int, peer_port: int) -> int:
    clients = f"http://{LOOPBACK}:{port}"
    options = {
        "data-dir": "etcd",
        "listen-client-urls": clients,
        "advertise-client-urls": clients,
        "listen-peer-urls": f"http://{LOOPBACK}:{peer_port}",
        "initial-advertise-peer-urls": f"http://{LOOPBACK}:{peer_port}",
        "initial-cluster": f"default=http://{LOOPBACK}:{peer_port}",
        "heartbeat-interval": "20",
        "election-timeout": "200",
    }
    command = ["etcd", *(f"--{name}={value}" for name, value in options.items())]
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stderr.fileno())
    os.execvp(command[0], command)


def _wait_for(port: int) -> None:
    end = time.monotonic() + START_S
    while time.monotonic() < end:
        with contextlib.suppress(OSError), socket.create_connection((LOOPBACK, port)):
            return
        time.sleep(0.05)
