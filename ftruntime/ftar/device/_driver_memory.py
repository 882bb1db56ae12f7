"""Allocates GPU memory that a NIC can register, whatever the settings of torch's allocator.

With ``expandable_segments``, a large tensor spans several allocations, and nvidia-peermem pins only a range
within one. UCX takes the memory of ``cudaMallocAsync`` for managed, and silently does without RDMA for it.
So this memory comes from the driver itself, and torch's statistics do not count it.
"""

import ctypes
import os
import weakref
from typing import Final

import torch

from ftruntime.health.gpu_health import error_text

from .cuda_driver import _in_context, active_context, driver

OUT_OF_MEMORY: Final = 2  # of cuda.h


def gpu_bytes(size: int, device: torch.device) -> torch.Tensor:
    """Return ``size`` uninitialised bytes on ``device``, which torch must have used already.

    Raises torch's OutOfMemoryError. Freeing them waits for all kernels, so keep them until the job ends.
    """
    if device.type != "cuda" or not active_context():  # a mock GPU's allocator must count them
        return torch.empty(size, dtype=torch.uint8, device=device)
    return torch.as_tensor(_Allocation(size, device), device=device)


class _Allocation:
    """One allocation of the driver, which lives as long as the tensors that are made of it."""

    def __init__(self, size: int, device: torch.device) -> None:
        context, address = _context_of(device), ctypes.c_void_p()
        request = (context, "cuMemAlloc_v2", ctypes.byref(address), ctypes.c_size_t(size))
        if (status := _in_context(*request)) == OUT_OF_MEMORY:
            torch.cuda.empty_cache()
            status = _in_context(*request)
        if status:
            kind = torch.OutOfMemoryError if status == OUT_OF_MEMORY else RuntimeError
            raise kind(
                f"FTAR cannot allocate {size / 2**20:g} MiB on {device}: {error_text(driver(), status)}"
            )
        data = (address.value, False)  # it is not read-only
        self.__cuda_array_interface__ = {"shape": (size,), "typestr": "|u1", "data": data, "version": 2}
        weakref.finalize(self, _free, context, address, os.getpid()).atexit = False


def _context_of(device: torch.device) -> int:
    """Return the primary context of ``device``, which is the one that torch uses."""
    handle, context = ctypes.c_int(), ctypes.c_void_p()
    driver().cuDeviceGet(ctypes.byref(handle), device.index)
    driver().cuDevicePrimaryCtxRetain(ctypes.byref(context), handle)
    return context.value or 0


def _free(context: int, address: ctypes.c_void_p, pid: int) -> None:
    if pid == os.getpid():  # a forked loader worker cannot use the driver
        _in_context(context, "cuMemFree_v2", address)
