"""Holds the settings of a multi-host dry run: a real launcher, and nodes whose ranks have mock GPUs.

The launcher writes the settings into the job's folder. A node with mock GPUs joins only a job that has them,
so fake tensor values never enter a real job. This file does not import torch, which a launcher does not need.
"""

import dataclasses
import math
import os
import time
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import psutil
from msgspec.structs import replace

from faultinject import JobShape, Schedule, dump, kind_of
from faultinject.run_faults import DRAWN_KINDS
from ftruntime.checkpoints.notes import read_note, write_note
from ftruntime.launch.command import run_job
from ftruntime.launch.job import Options
from ftruntime.launch.nodes.own_folder import OWN_FOLDER
from ftruntime.protocol.errors import ConfigError
from ftruntime.system.memory import host_bytes

from ..gpu.models import COMPUTE_BYTES, MIB, parse_gpus
from ._attempts import Attempts
from .faults import DRAWN, SCHEDULE, read_faults
from .scheduler import keep_job
from .settings import PLACEHOLDERS_PER_CORE, DryRunSettings, faults_and_ranks

FILE: Final = "rehearsed-hosts.json"
FORMAT: Final = 2  # 1 lacks ``compute_bytes`` and ``unfold``
KINDS: Final = tuple(kind for kind in DRAWN_KINDS if kind != "notice")  # that are drawn
SUFFIX: Final = "-rehearsal"  # of the job's folder
RANK_MIB: Final = 78  # private memory of a small rank, mostly the copied pages of torch's objects
PLACEHOLDER_MIB: Final = 0.2  # of a placeholder rank (benchmarks/scale/one_run.md)
PEER_MIB: Final = 0.05  # of its four sockets to each other replica, with the kernel's share
NODE_MIB: Final = 400  # of a node, with the libraries that its ranks share


class Choices(NamedTuple):
    """The options of ``fthsdp launch --mock-gpu`` that choose faults, and what the ranks run."""

    faults: Path | None = None
    random_faults: int | None = None
    seed: int = 0
    unfold: tuple[int, ...] = ()
    compute_mib: float | None = None


class Hosts(msgspec.Struct, frozen=True):
    """What all hosts of a dry run must agree on. ``slowdown`` stretches the job's timeouts.

    started:  the launcher's start, on its monotonic clock and in Unix time
    """

    gpus: str
    replicas: int
    ranks: int
    slowdown: float
    nodes: int = 0
    real_ranks: tuple[int, ...] = ()
    started: tuple[float, float] = (0.0, 0.0)
    compute_bytes: int = COMPUTE_BYTES
    unfold: tuple[int, ...] = ()
    format: int = 1

    def dry_run(self, command: tuple[str, ...], folder: Path) -> DryRunSettings:
        """Return the settings for ranks that run ``command`` and report to ``folder``."""
        shape = JobShape(replicas=self.replicas, ranks_per_replica=self.ranks)
        started_s = time.monotonic() - (time.time() - self.started[1])
        return DryRunSettings(
            command=command,
            gpus=self.gpus,
            memory_bytes=None,
            compute_bytes=self.compute_bytes,
            order_seed=None,
            replicas=self.replicas,
            ranks=self.ranks,
            real_ranks=self.real_ranks or tuple(range(self.ranks)),
            faults=read_faults(folder / SCHEDULE, shape) if (folder / SCHEDULE).exists() else (),
            folder=folder,
            slowdown=self.slowdown,
            started_s=started_s,
            clock_offset_s=self.started[0] - started_s,
            nodes=self.nodes,
            has_nodes=True,
            unfold=self.unfold,
            drawn=read_note(folder / DRAWN, int) or 0,
        )


def set_up(
    options: Options, gpus: str, slowdown: float | None, choices: Choices | None = None
) -> tuple[Options, DryRunSettings]:
    """Write the settings for running the job on mock GPUs, and return its launch options and
    ``DryRunSettings``.

    The run has its own folder, checkpoints and store, since its tensor values are fake. Raises ConfigError,
    OSError.
    """
    on_host = parse_gpus(gpus)[1]
    if not options.ranks_per_node:
        raise ConfigError("mock GPUs need --ranks-per-node here: on one machine, use fthsdp run --replicas")
    if options.ranks_per_node < on_host:
        model = gpus.partition(":")[0]
        raise ConfigError(
            f"a node has {options.ranks_per_node} ranks: write {model}:{options.ranks_per_node}"
        )
    if options.on_gpu_loss == "shrink":
        raise ConfigError("--on-gpu-loss shrink does not run on mock GPUs: leave it out")
    folder = Path(f"{options.folder.absolute()}{SUFFIX}")
    if options.ranks % options.ranks_per_node:
        raise ConfigError(
            f"--ranks {options.ranks} must be a multiple of --ranks-per-node {options.ranks_per_node}"
        )
    shape = JobShape(replicas=options.replicas, ranks_per_replica=options.ranks)
    nodes = shape.ranks // options.ranks_per_node if options.ranks_per_node > on_host else 0
    file, drawn, seed, unfold, compute_mib = choices or Choices()
    earlier = _read(folder)
    if earlier and earlier.ranks == options.ranks:  # a restarted launcher knows what the script has asked for
        unfold = (*unfold, *earlier.unfold)
    faults, real = faults_and_ranks(shape, nodes, file, drawn or 0, seed, unfold, True, KINDS, on_host)
    if "notice" in map(kind_of, faults):
        raise ConfigError("a notice ends the nodes, which the launcher cannot start again: use fthsdp run")
    dry_run = DryRunSettings(
        (), gpus, None, int(compute_mib * MIB) if compute_mib else COMPUTE_BYTES, None, shape.replicas,
        options.ranks, real if nodes else tuple(range(options.ranks)), faults, folder, nodes=nodes,
        has_nodes=True, seed=seed, unfold=tuple(sorted(set(unfold))), drawn=drawn or 0, drawn_kinds=KINDS,
    )  # fmt: skip
    own = dataclasses.replace(options, folder=folder, checkpoints="", begin_with=None, store="", history=True)
    own, dry_run = _fitted(own, dry_run, slowdown)
    hosts = _hosts_of(dry_run)
    is_same = (
        earlier
        and replace(earlier, started=hosts.started, unfold=hosts.unfold, format=FORMAT) == hosts
        and earlier.dry_run((), folder).faults == faults
    )
    if not is_same and folder.exists() and any(folder.iterdir()):
        raise ConfigError(f"{folder} holds something other than this dry run: delete it, or change --folder")
    write_note(folder / FILE, hosts)
    if drawn:
        write_note(folder / DRAWN, drawn)
    if faults:
        dump(Schedule(job=shape, faults=faults), folder / SCHEDULE)
    return own, dry_run


def _fitted(options: Options, job: DryRunSettings, slowdown: float | None) -> tuple[Options, DryRunSettings]:
    """Fit the launcher's options and the job's timeouts to the ranks that run the script."""
    load = options.ranks_per_node
    if job.nodes:  # the launcher starts only those ranks
        on_node = job.processes // job.nodes
        options = dataclasses.replace(options, ranks=len(job.real_ranks), ranks_per_node=on_node)
        load = on_node + job.shape.ranks // job.nodes // PLACEHOLDERS_PER_CORE
    factor = slowdown or max(1.0, load / len(os.sched_getaffinity(0)))
    return options, dataclasses.replace(job, slowdown=factor)


def _hosts_of(job: DryRunSettings) -> Hosts:
    return Hosts(
        job.gpus, job.replicas, job.ranks, job.timeout_factor, job.nodes, job.real_ranks if job.nodes else (),
        (time.monotonic(), time.time()), job.compute_bytes, job.unfold, FORMAT,
    )  # fmt: skip


def _read(folder: Path) -> Hosts | None:
    hosts = read_note(folder / FILE, Hosts)
    if hosts is not None and hosts.format > FORMAT:
        raise ConfigError(f"{folder / FILE} has the newer format {hosts.format}: upgrade fthsdp on this host")
    return hosts


class LaunchOnHosts(Attempts):
    """Runs the launcher of a dry run whose nodes a scheduler starts. It takes the arguments of ``set_up``."""

    max_processes = math.inf  # each node checks its own memory

    def __init__(self, options: Options, gpus: str, slowdown: float | None, choices: Choices) -> None:
        self._slowdown = slowdown
        self._options, dry_run = set_up(options, gpus, slowdown, choices)
        super().__init__(dry_run)

    def _attempt(self, dry_run: DryRunSettings) -> int:
        return keep_job(dry_run, partial(run_job, self._options))

    def _prepare(self, new: DryRunSettings) -> DryRunSettings:
        self._options, new = _fitted(self._options, new, self._slowdown)
        write_note(new.folder / FILE, _hosts_of(new))
        return new


def described(folder: Path, gpus: str) -> Hosts:
    """Read the dry run's settings from the job's ``folder``. Raises ConfigError if the job does not use the
    same mock ``gpus`` as this node."""
    hosts = _read(folder)
    if hosts is None and folder.name.startswith(OWN_FOLDER):
        raise ConfigError(
            "a dry run on several hosts needs --folder on a shared file system, and this node lacks it"
        )
    if hosts is None or parse_gpus(hosts.gpus) != parse_gpus(gpus):
        theirs = "real GPUs" if hosts is None else f"mock GPUs {hosts.gpus}"
        raise ConfigError(f"this node has mock GPUs {gpus}, and the job has {theirs}: give both the same")
    return hosts


def check_machine(shape: JobShape, processes: int, nodes: int) -> None:
    """Raise ConfigError if a whole job cannot fit into this machine. ``nodes`` is as in
    ``DryRunSettings``."""
    check_memory(processes, nodes or 1, shape.ranks - processes if nodes else 0, shape.replicas)


def check_memory(ranks: int, nodes: int = 1, placeholders: int = 0, replicas: int = 2) -> None:
    """Raise ConfigError, with the estimate, if so many ranks and nodes cannot fit into this machine."""
    each_mib = PLACEHOLDER_MIB + (replicas - 1) * PEER_MIB
    needed_gib = (ranks * RANK_MIB + nodes * NODE_MIB + placeholders * each_mib) / 1024
    free_gib = min(psutil.virtual_memory().available, host_bytes()) / 2**30
    if needed_gib > free_gib:
        raise ConfigError(
            f"{ranks + placeholders:,} ranks need about {needed_gib:.1f} GiB ({RANK_MIB} MiB with the "
            f"script, {each_mib:.2f} MiB without, and {NODE_MIB} MiB for a node), and {free_gib:.1f} GiB "
            "are free: use more hosts, fewer ranks, or fthsdp run --fold"
        )
