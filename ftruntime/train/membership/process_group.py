"""Creates the process group and device mesh of one replica, in a way that a restarted replica can repeat."""

import contextlib
import math
import os
from collections.abc import Iterator
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model.accelerator import backend_of, local_device

from .failure_report import final_refusals
from .life_numbers import replica_store
from .srun import adopt_ranks

GLOO_INTERFACE = "GLOO_SOCKET_IFNAME"
# The arguments of each call of ``replica_mesh``, by dimension names. A replica shrinks along the one with -1.
requested_sizes: dict[tuple[str, ...], dict[str, int]] = {}


def replica_mesh(**dims: int) -> DeviceMesh:
    """Return a device mesh of this replica's ranks. Accelerators use their own library (NCCL), and CPUs use
    gloo.

    ``replica_mesh()`` has one dimension, for ``fully_shard``. ``replica_mesh(pp=2, dp=-1, tp=8)`` has named
    ones, the outermost first; -1 takes the ranks that are left. Raises ConfigError if they do not fit.
    """
    adopt_ranks()
    device = local_device()
    if not dist.is_initialized():
        init_replica_group(device)
    shape = shape_of(dims, dist.get_world_size())
    requested_sizes[tuple(dims)] = dims
    with loopback_on_one_host(dist.get_world_size()):
        return init_device_mesh(device.type, shape, mesh_dim_names=tuple(dims) or None)


def init_replica_group(device: torch.device, timeout: timedelta | None = None) -> None:
    """Create the default process group of this replica's ranks, for a framework that makes its own meshes.

    Without a launcher it contains only this process.
    """
    adopt_ranks()
    own, rank, ranks = replica_store() if "RANK" in os.environ else (dist.HashStore(), 0, 1)
    with loopback_on_one_host(ranks):
        dist.init_process_group(backend_of(device), store=own, rank=rank, world_size=ranks, timeout=timeout)


@contextlib.contextmanager
def loopback_on_one_host(ranks: int) -> Iterator[None]:
    """Let new gloo groups of a replica of so many ``ranks`` listen only on loopback, if they share a host.

    The variable does not stay, because gloo may also connect this replica with those of other hosts.
    """
    if GLOO_INTERFACE in os.environ or str(ranks) not in ("1", os.environ.get("LOCAL_WORLD_SIZE")):
        yield
        return
    os.environ[GLOO_INTERFACE] = "lo"
    try:
        yield
    finally:
        del os.environ[GLOO_INTERFACE]


@final_refusals()
def shape_of(dims: dict[str, int], ranks: int) -> tuple[int, ...]:
    """Return the sizes of ``dims``, with -1 replaced by the ranks that are left. Raises ConfigError if they
    do not fit."""
    sizes = list(dims.values()) or [-1]
    if -1 in sizes:
        sizes[sizes.index(-1)] = ranks // math.prod(size for size in sizes if size > 0)
    if min(sizes) < 1 or math.prod(sizes) != ranks:
        given = " x ".join(f"{name}={size}" for name, size in dims.items())
        raise ConfigError(f"mesh {given} does not fit the {ranks} ranks of a replica: change it, or --ranks")
    return tuple(sizes)
