"""Selects a rank's accelerator and manages its memory.

All training code that needs an accelerator is here and in ``copy_lanes.StreamCopyQueue``. It uses torch's
device-agnostic interface, and has not been run on a GPU yet (docs/results.md).
"""

import functools
import os
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh

from ftruntime.driver.compute_memory import ComputeMemory, OnHost
from ftruntime.ftar.device.cuda_driver import active_context, ignore_graph_captures
from ftruntime.observe import say
from ftruntime.protocol.config import Ftar
from ftruntime.rank_memory import slot_bytes
from ftruntime.seams import AllReduce
from ftruntime.system.memory import Bytes, Pool
from ftruntime.system.threads import choose_device

from ._broken_driver import require_working_driver
from ._cuda_queue import CudaQueue
from .device_checksums import checksums_of
from .pinned_memory import pinned

NORM_ELEMENTS: Final = 1 << 24  # summed in float32, as torch's own clipping does
VECTOR_BYTES: Final = 64  # no kernel loads more at once


def local_device() -> torch.device:
    """Return this process's device and make it the current one.

    That is accelerator number LOCAL_RANK, or the CPU if there is no accelerator. If there are more ranks than
    accelerators, ranks share them. Raises RuntimeError if the host has GPUs that CUDA cannot initialise.
    """
    found = torch.accelerator.current_accelerator(check_available=True)
    if found is None:
        require_working_driver()
        return torch.device("cpu")
    local_rank = int(os.environ.get("LOCAL_RANK") or os.environ.get("SLURM_LOCALID", "0"))
    count = torch.accelerator.device_count()
    if local_rank >= count and "FTHSDP_LIFE" in os.environ:  # other launchers may show each rank one GPU
        _warn_of_sharing(local_rank, count)
    torch.accelerator.set_device_index(local_rank % count)
    return torch.device(found.type, local_rank % count)


@functools.cache
def _warn_of_sharing(local_rank: int, count: int) -> None:
    say(
        f"local rank {local_rank} shares GPU {local_rank % count} with another rank, because "
        f"this host has {count}; to use several hosts, give fthsdp launch --ranks-per-node {count}"
    )


def backend_of(device: torch.device) -> str:
    """Return the back end for a replica's process group: the device's library, plus gloo for host tensors."""
    if device.type == "cpu":
        return "gloo"
    return f"cpu:gloo,{device.type}:{dist.get_default_backend_for_device(device)}"


def host_mesh(mesh: DeviceMesh) -> DeviceMesh:
    """Return a CPU mesh with the ranks of ``mesh``, for the tensors of checkpoints. It has no process
    group."""
    if mesh.device_type == "cpu":
        return mesh
    names = mesh.mesh_dim_names
    return DeviceMesh("cpu", mesh.mesh, mesh_dim_names=names, _init_backend=False, _rank=mesh.get_rank())


def place_of(device: torch.device) -> ComputeMemory:
    """Return the memory manager for a rank whose parameters are on ``device``."""
    if device.type == "cpu":
        require_working_driver()  # many scripts and frameworks fall back to the CPU by themselves
        return OnHost()
    if device.index:
        choose_device(functools.partial(torch.accelerator.set_device_index, device))
    return OnDevice(device)


@contextmanager
def room_for_all_reduce(place: ComputeMemory, ftars: Sequence[Ftar], with_sums: bool) -> Iterator[None]:
    """Reserve the GPU memory of the slots of ``ftars``, and maybe of their reduced gradients, while the
    ``with`` block runs. A warm-up then runs out of memory if a real step would."""
    if place.on_cpu:
        yield
        return
    sums = [size for ftar in ftars for size in ftar.buckets if with_sums]
    slots = [slot_bytes(ftar.slots, ftar.chunk_bytes) for ftar in ftars if ftar.sums == "ftar"]
    taken = [place.take(size) for size in (*sums, *slots)]
    yield
    taken.clear()
    torch.accelerator.empty_cache()  # the all-reduce allocates on another stream, which has another cache


class OnDevice:
    """Manages an accelerator's memory for the driver. A side stream copies states to pinned host memory."""

    on_cpu = False

    def __init__(self, device: torch.device) -> None:
        self.device = str(device)
        self._device = device
        self.pool = Pool(pinned)
        self._of_thread = threading.local()
        self.note_loop_stream()
        has_peers = device.type == "cuda" and dist.is_initialized() and dist.get_world_size() > 1
        self.queue = CudaQueue(device) if has_peers and active_context() else None

    def _use_device(self) -> None:
        """Make this device the current one of the calling thread. A thread begins with device 0, and torch
        would create a context there whenever it switches back to it (!)."""
        if not hasattr(self._of_thread, "uses_device"):
            torch.accelerator.set_device_index(self._device)
            self._of_thread.uses_device = True

    @property
    def _side(self) -> torch.Stream:
        """Return this thread's copy stream. Entering a stream stores the previous stream in the object, so
        threads cannot share one (!)."""
        if not hasattr(self._of_thread, "stream"):
            self._use_device()
            self._of_thread.stream = torch.Stream(self._device)
            ignore_graph_captures()
        stream: torch.Stream = self._of_thread.stream
        return stream

    def take(self, size: int) -> Tensor:
        self._use_device()
        return torch.empty(size, dtype=torch.uint8, device=self._device)

    def tensor(self, block: Any) -> Tensor:
        self._use_device()
        return as_tensor(block).to(self._device)

    def mark(self) -> torch.Event:
        self._use_device()
        return torch.accelerator.current_stream(self._device).record_event()

    def note_loop_stream(self) -> None:
        self._loop_stream = torch.accelerator.current_stream(self._device)

    @contextmanager
    def on_loop_stream(self) -> Iterator[None]:
        self._use_device()
        own = torch.accelerator.current_stream(self._device)
        torch.accelerator.set_stream(self._loop_stream)  # threads cannot enter the same stream object
        try:
            yield
        finally:
            torch.accelerator.set_stream(own)

    def after(self, *events: torch.Event | None) -> torch.Event:
        own = torch.accelerator.current_stream(self._device)
        for event in events:
            if event is not None:
                own.wait_event(event)
        return own.record_event()

    def norm(self, blocks: Sequence[Any], dtype: str) -> float:
        """Return the squared norm of ``blocks``. The host waits for the device only once."""
        return sum_of_squares(norms_of(norm_pieces(map(self.tensor, blocks), dtype))) if blocks else 0.0

    def finite(self, block: Any, dtype: str) -> bool:
        return bool(torch.isfinite(self.tensor(block).view(getattr(torch, dtype))).all())

    def fetch(self, block: Any, after: Any = None) -> Bytes:
        self._before_copy(after or self.mark())
        with self._side:
            return as_tensor(block).cpu().numpy()

    def save(self, part: Any, into: Bytes, after: Any) -> None:
        """Copy ``part`` to the host once the event ``after`` is over. Only the calling thread waits for the
        copy."""
        self._before_copy(after)
        with self._side:
            torch.from_numpy(into).copy_(as_tensor(part), non_blocking=True)
        self._side.synchronize()

    def checksums(self, parts: Sequence[Any], after: Any) -> bytes:
        """Return eight bytes for each of ``parts``, which the device reads after the event ``after``."""
        self._before_copy(after)
        with self._side:
            return checksums_of(list(map(as_tensor, parts)))

    def _before_copy(self, after: Any) -> None:
        if self.queue is None:
            self._side.wait_event(after)
            return
        self._use_device()
        ignore_graph_captures()
        after.synchronize()  # ``wait_event`` would keep the GIL while a full launch queue blocks it
        self.queue.copies += 1

    def load(self, parts: Sequence[Any], state: Bytes) -> None:
        source = torch.from_numpy(state)
        at = 0
        for part in parts:
            as_tensor(part).copy_(source[at : at + len(part)])
            at += len(part)

    def summing(self, make: Callable[[], AllReduce]) -> AllReduce:
        self._use_device()
        torch.accelerator.set_stream(torch.Stream(self._device, priority=-1))
        ignore_graph_captures()
        return make()


def norm_pieces(blocks: Iterable[Tensor], dtype: str) -> Iterator[Tensor]:
    for block in blocks:
        values = block.view(getattr(torch, dtype))
        yield from values.split(NORM_ELEMENTS) if values.numel() > NORM_ELEMENTS else [values]


def norms_of(pieces: Iterable[Tensor]) -> Tensor:
    """Return the norm of each of ``pieces``, without waiting for the device."""
    return torch.stack([torch.linalg.vector_norm(_aligned(piece), dtype=torch.float32) for piece in pieces])


def sum_of_squares(norms: Tensor) -> float:
    return float(sum(norm * norm for norm in norms.tolist()))


def _aligned(values: Tensor) -> Tensor:
    """Return ``values``, copied if unaligned: alignment changes the order of a kernel's additions (!)."""
    return values.clone() if values.data_ptr() % VECTOR_BYTES else values


def as_tensor(block: Any) -> Tensor:
    """Return a block of host or device bytes as a tensor, without copying it."""
    return block if isinstance(block, Tensor) else torch.from_numpy(np.frombuffer(block, np.uint8))
