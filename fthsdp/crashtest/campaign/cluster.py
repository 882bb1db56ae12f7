"""Starts what a drawn job needs besides its launcher: nodes, a TCPStore or an etcd, all on loopback."""

from __future__ import annotations

import contextlib
import importlib.util
import os
import shutil
import socket
import subprocess
import time
import traceback
from collections.abc import Callable
from functools import partial
from typing import Final

from ..submission import run_with_forked_ranks
from .recipe import CLUSTERS, Recipe

LOOPBACK: Final = "127.0.0.1"
START_S: Final = 60.0


def available_clusters() -> list[str]:
    has_etcd = shutil.which("etcd") and importlib.util.find_spec("aetcd")
    return [cluster for cluster in CLUSTERS if has_etcd or cluster != "etcd"]


def launch(recipe: Recipe, arguments: list[str]) -> int:
    """Start the recipe's cluster, run ``fthsdp launch`` on it, and return the exit status.

    The processes are killed with the submission. An etcd keeps its data in the job's scratch folder.
    """
    split = arguments.index("--")
    options = arguments[:split]
    program = arguments[split:]
    port = _free_port()
    if recipe.cluster == "nodes":
        for _ in range(recipe.replicas * recipe.ranks + 1):  # one is a spare
            _in_background(partial(run_with_forked_ranks, "node", [f"{LOOPBACK}:{port}", *program]))
        own = ["--ranks-per-node", "1", "--interface", LOOPBACK, "--port", str(port)]
        return run_with_forked_ranks("launch", [*options, *own, "--store-port", str(_free_port())])
    if recipe.cluster == "etcd":
        _start_etcd(port)
    else:
        from ftruntime.stores import serve

        _in_background(partial(serve.main, ["--tcpstore", "--port", str(port)]))
    _wait_for(port)
    del os.environ["FTHSDP_TOKEN"]  # an external store knows a job by its token, which the folder keeps
    return run_with_forked_ranks(
        "launch", [*options, "--store", f"{recipe.cluster}://{LOOPBACK}:{port}", *program]
    )


def _in_background(main: Callable[[], int]) -> None:
    if os.fork() == 0:
        try:
            os._exit(main())
        except BaseException:
            traceback.print_exc()
            os._exit(1)


def _start_etcd(port: int) -> None:
    clients = f"http://{LOOPBACK}:{port}"
    options = {
        "data-dir": "etcd",
        "listen-client-urls": clients,
        "advertise-client-urls": clients,
        "listen-peer-urls": f"http://{LOOPBACK}:{_free_port()}",
        "heartbeat-interval": "20",
        "election-timeout": "200",
    }
    command = ["etcd", *(f"--{name}={value}" for name, value in options.items())]
    subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def _free_port() -> int:
    with socket.create_server((LOOPBACK, 0)) as listener:
        return int(listener.getsockname()[1])


def _wait_for(port: int) -> None:
    end = time.monotonic() + START_S
    while time.monotonic() < end:
        with contextlib.suppress(OSError), socket.create_connection((LOOPBACK, port)):
            return
        time.sleep(0.05)
