"""Makes ``torch.distributed`` create mock groups, under the names of the back ends that were asked for."""

import os
import re
import zlib
from datetime import timedelta
from types import SimpleNamespace
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from .calls import leaves
from .collectives import encode
from .cuda_module import refused, replace
from .exchange import REAL_RANKS, Exchange
from .machine import Machine, Unsupported
from .process_group import MockGroup

BACKEND = "mock_gpu"
NCCL_TIMEOUT = timedelta(minutes=10)
COLLECTIVES = re.compile(r"_?(all|broadcast|gather|scatter|reduce|send|recv)")
_backends = WeakKeyDictionary[dist.ProcessGroup, MockGroup]()
c10d: Any = dist.distributed_c10d


class NcclOptions:
    """Replaces ``ProcessGroupNCCL.Options``. Only the timeout has an effect."""

    def __init__(self, is_high_priority_stream: bool = False) -> None:
        self.is_high_priority_stream, self.config = is_high_priority_stream, SimpleNamespace()
        self._timeout = NCCL_TIMEOUT


def patch_distributed(machine: Machine) -> None:
    """Patch ``torch.distributed`` to create mock process groups. Gloo groups are mocked too, because they may
    get CUDA tensors, or include folded ranks, which have no process."""
    create = c10d._new_process_group_helper

    def mock_group(given: Any, options: Any) -> MockGroup:
        ranks = given.global_ranks_in_group or range(given.group_size)
        exchange = Exchange(given.store, ranks, given.group_rank, given.timeout)
        return MockGroup(machine, exchange, given.group_rank, given.group_size)

    def new_group(size: int, rank: int, ranks: list[int], backend: str, *args: Any, **kwargs: Any) -> Any:
        if backend == "fake":
            return create(size, rank, ranks, backend, *args, **kwargs)
        if not ranks:  # the default group
            machine.world_rank = rank
        # Without a bound device, torch makes each subgroup anew instead of splitting a communicator.
        group, store = create(size, rank, ranks, BACKEND, *args, **{**kwargs, "device_id": None})
        if isinstance(group, MockGroup):
            config = c10d.BackendConfig(backend)
            if "nccl" in config.get_device_backend_map().values():
                machine.substitute("NCCL", "gloo carried the collectives, and sends were buffered")
            group.backends = dict(config.get_device_backend_map())
            c10d._world.pg_map[group], c10d._world.pg_backend_config[group] = (backend, store), str(config)
        return group, store

    dist.Backend.register_backend(BACKEND, mock_group, extended_api=True, devices=["cpu", "cuda"])
    getattr(c10d, "_FR_SELF_RECORDING_BACKENDS", set[str]()).add(BACKEND)  # or torch 2.16 fails to record it
    nccl = _nccl_class(machine)
    replace(
        c10d, _new_process_group_helper=new_group, _NCCL_AVAILABLE=True, ProcessGroupNCCL=nccl,
        default_pg_nccl_timeout=NCCL_TIMEOUT, _set_pg_timeout=_set_timeout,
    )  # fmt: skip
    replace(dist, ProcessGroupNCCL=nccl, split_group=refused("dist.split_group"))
    replace(torch._C._distributed_c10d, _hash_tensors=_hash_tensors)
    _skip_store_barrier_if_folded()
    _keep_work_of_join()
    _refuse_cuda_in_plain_gloo()


def _skip_store_barrier_if_folded() -> None:
    """Skip the barrier of TORCH_DIST_INIT_BARRIER if ranks are folded, because those never reach it."""
    wait_for_all = c10d._store_based_barrier

    def barrier(*args: Any, **kwargs: Any) -> None:
        if not os.getenv(REAL_RANKS):
            wait_for_all(*args, **kwargs)

    replace(c10d, _store_based_barrier=barrier)


def _keep_work_of_join() -> None:
    """Keep the ``Work`` that DDP's ``join`` hands to the reducer alive.

    A mock ``Work`` is a Python object that extends a C++ one, and the reducer holds only the C++ object. If
    the Python object were freed, ``wait`` would never return.
    """
    reducer: Any = dist.Reducer
    hand_over = reducer._set_forward_pass_work_handle
    latest: dict[int, Any] = {}

    def keep(self: Any, work: Any, *args: Any) -> None:
        hand_over(self, work, *args)
        latest[id(self)] = work

    replace(reducer, _set_forward_pass_work_handle=keep)


def _refuse_cuda_in_plain_gloo() -> None:
    """Make a directly constructed ``ProcessGroupGloo`` raise Unsupported for CUDA tensors, not crash.

    Also let the program register a mock group as a back end.
    """
    gloo: Any = dist.ProcessGroupGloo
    group: Any = dist.ProcessGroup
    register = group._register_backend

    def guarded(method: Any) -> Any:
        def call(*args: Any, **kwargs: Any) -> Any:
            if any(getattr(leaf, "is_cuda", False) for leaf in leaves([*args, *kwargs.values()])):
                remedy = 'make the group with dist.new_group(backend="gloo"), or give it CPU tensors'
                raise Unsupported("ProcessGroupGloo with a CUDA tensor", remedy)
            return method(*args, **kwargs)

        return call

    def register_for_host(self: Any, device: Any, kind: Any, backend: Any = None) -> None:
        if isinstance(backend, MockGroup):
            _forward_calls(self, backend)
        elif not (device.type == "cuda" and isinstance(backend, gloo)):
            register(self, device, kind, backend)

    replace(gloo, **{name: guarded(getattr(gloo, name)) for name in dir(gloo) if COLLECTIVES.match(name)})
    replace(group, _register_backend=register_for_host)


def _forward_calls(group: dist.ProcessGroup, backend: MockGroup) -> None:
    """Forward the collectives that Python code calls on ``group`` to its mock NCCL ``backend``.

    torchft registers its back ends in plain groups by hand, and torch's C++ cannot call a mock back end.
    """

    def attribute(self: Any, name: str) -> Any:
        forwarded = COLLECTIVES.match(name) or name in ("barrier", "abort", "shutdown", "_get_backend")
        return object.__getattribute__(_backends.get(self, self) if forwarded else self, name)

    _backends[group] = backend
    replace(dist.ProcessGroup, __getattribute__=attribute)


def _nccl_class(machine: Machine) -> type:
    class ProcessGroupNCCL:
        Options = NcclOptions

        def __new__(cls, store: dist.Store, rank: int, size: int, options: NcclOptions | None = None) -> Any:
            timeout = (options or NcclOptions())._timeout
            # Such a group connects replicas, so its numbers are not those of this replica's ranks.
            return MockGroup(machine, Exchange(store, range(size), rank, timeout, folds=False), rank, size)

    return ProcessGroupNCCL


def _hash_tensors(tensors: list[torch.Tensor]) -> int:
    """Return the hash that torch logs for objects with TORCH_DISTRIBUTED_DEBUG=DETAIL. CPU builds lack it."""
    return zlib.crc32(b"".join(encode(tensor.cpu()) or b"" for tensor in tensors))


def _set_timeout(timeout: timedelta, group: Any = None) -> None:
    group = group or dist.group.WORLD
    if isinstance(group, MockGroup):
        group.set_timeout(timeout)
