"""Holds the settings of a multi-host rehearsal: a real launcher, and nodes whose ranks have mock GPUs.

The launcher writes the settings into the job's folder. A node with mock GPUs joins only a job that has them,
so fake tensor values never enter a real job. This file does not import torch, which a launcher does not need.
"""

from __future__ import annotations

import dataclasses
import os
from pathlib import Path
from typing import Final

import msgspec
import psutil

from ftruntime.checkpoints.notes import read_note, write_note
from ftruntime.launch.job import Options
from ftruntime.protocol.errors import ConfigError

from ..gpu.models import COMPUTE_BYTES, parse_gpus
from .settings import Rehearsal

FILE: Final = "rehearsed-hosts.json"
SUFFIX: Final = "-rehearsal"  # of the job's folder
RANK_MIB: Final = 78  # private memory of a small rank (benchmarks/scale/rank_costs.md)
NODE_MIB: Final = 400  # of a node, with the libraries that its ranks share


class Hosts(msgspec.Struct, frozen=True):
    """What all hosts of a rehearsal must agree on. ``slowdown`` stretches the job's timeouts."""

    gpus: str
    replicas: int
    ranks: int
    slowdown: float

    def rehearsal(self, command: tuple[str, ...], folder: Path) -> Rehearsal:
        """Return the settings for ranks that run ``command`` and report to ``folder``."""
        return Rehearsal(
            command=command,
            gpus=self.gpus,
            memory_bytes=None,
            compute_bytes=COMPUTE_BYTES,
            order_seed=None,
            replicas=self.replicas,
            ranks=self.ranks,
            real_ranks=tuple(range(self.ranks)),
            faults=(),
            folder=folder,
            slowdown=self.slowdown,
        )


def set_up(options: Options, gpus: str, slowdown: float | None) -> tuple[Options, Rehearsal]:
    """Write the settings for running the job on mock GPUs, and return its launch options and ``Rehearsal``.

    The run has its own folder, checkpoints and store, since its tensor values are fake. Raises ConfigError,
    OSError.
    """
    on_host = parse_gpus(gpus)[1]
    if not options.ranks_per_node:
        raise ConfigError("mock GPUs need --ranks-per-node here: on one machine, use fthsdp run --replicas")
    if options.ranks_per_node != on_host:
        model = gpus.partition(":")[0]
        raise ConfigError(
            f"a node has {options.ranks_per_node} ranks: write {model}:{options.ranks_per_node}"
        )
    if options.on_gpu_loss == "shrink":
        raise ConfigError("--on-gpu-loss shrink does not run on mock GPUs: leave it out")
    folder = Path(f"{options.folder.absolute()}{SUFFIX}")
    factor = slowdown or max(1.0, on_host / len(os.sched_getaffinity(0)))
    hosts = Hosts(gpus, options.replicas, options.ranks, factor)
    earlier = read_note(folder / FILE, Hosts)
    if earlier != hosts and folder.exists() and any(folder.iterdir()):
        raise ConfigError(
            f"{folder} holds something other than this rehearsal: delete it, or change --folder"
        )
    write_note(folder / FILE, hosts)
    own = dataclasses.replace(options, folder=folder, checkpoints="", begin_with=None, store="", history=True)
    return own, hosts.rehearsal((), folder)


def described(folder: Path, gpus: str) -> Hosts:
    """Read the rehearsal's settings from the job's ``folder``. Raises ConfigError if the job does not use the
    same mock ``gpus`` as this node."""
    hosts = read_note(folder / FILE, Hosts)
    if hosts is None or parse_gpus(hosts.gpus) != parse_gpus(gpus):
        theirs = "real GPUs" if hosts is None else f"mock GPUs {hosts.gpus}"
        raise ConfigError(f"this node has mock GPUs {gpus}, and the job has {theirs}: give both the same")
    return hosts


def check_memory(ranks: int, nodes: int = 1) -> None:
    """Raise ConfigError, with the estimate, if so many ranks and nodes cannot fit into this machine."""
    needed_gib = (ranks * RANK_MIB + nodes * NODE_MIB) / 1024
    free_gib = psutil.virtual_memory().available / 2**30
    if needed_gib > free_gib:
        raise ConfigError(
            f"{ranks:,} ranks need about {needed_gib:.1f} GiB ({RANK_MIB} MiB each, and {NODE_MIB} MiB for a "
            f"node), and {free_gib:.1f} GiB are free: use more hosts, or fewer ranks"
        )
