"""Follows and frees the queue of an NVIDIA GPU, also while CUDA blocks all calls (``DeviceQueue``)."""

import contextlib
import os
from datetime import timedelta
from typing import Any, Final

import torch
import torch.distributed as dist

from ftruntime.ftar.library._revoke import revoke
from ftruntime.ftar.library.collective import _set_timeout
from ftruntime.ftar.waiting import one_line
from ftruntime.observe import say
from ftruntime.system.threads import RankThread
from ftruntime.train.torch_internals import has_static_launches

FLAGS: Final = 4096  # more than a stream can have pending
MAX_TIMEOUT_S: Final = 2e6  # its milliseconds fit into 32 bits


class CudaQueue:
    """Implements ``DeviceQueue`` for ``device``.

    An event cannot be queried while CUDA blocks, so the GPU clears a flag in host memory after each change.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._zero = torch.zeros((), dtype=torch.uint8, device=device)
        self._flags = torch.zeros(FLAGS, dtype=torch.uint8, device="cpu", pin_memory=True)
        self._is_pending = self._flags.numpy()
        self._latest = 0
        self.copies = 0

    def note_change(self) -> None:
        flag = (self._latest + 1) % FLAGS
        self._is_pending[flag] = True
        self._latest = flag
        self._flags[flag].copy_(self._zero, non_blocking=True)

    def has_finished_change(self) -> bool:
        return not self._is_pending[self._latest]

    def launches_hold_gil(self) -> bool:
        return has_static_launches()

    def abort_collectives(self) -> None:
        """Abort each group on its own thread, because one abort waits for kernels that wait for another."""
        os.environ["TORCH_NCCL_EXTRA_DUMP_ON_EXEC"] = "0"  # the dump would query events before the abort
        for backend in self._nccl_backends():  # the save itself needs gloo
            with contextlib.suppress(RuntimeError):  # Python is exiting
                RankThread(target=_abort, args=(backend,), name="ft-abort", daemon=True).start()

    def extend_timeouts(self, seconds: float) -> None:
        timeout = timedelta(seconds=min(seconds, MAX_TIMEOUT_S))
        for backend in self._nccl_backends():
            if backend.options._timeout < timeout:
                _set_timeout(backend, timeout.total_seconds())

    def _nccl_backends(self) -> list[Any]:
        backends: list[Any] = []
        for group in list(dist.distributed_c10d._world.pg_map):
            with contextlib.suppress(RuntimeError):  # it has no back end for GPUs
                backends.append(group._get_backend(self._device))
        return [backend for backend in backends if "nccl" in backend.name()]


def _abort(backend: Any) -> None:
    revoke(backend)
    try:
        backend.abort()
    except RuntimeError as error:
        say(f"a process group cannot be aborted: {one_line(error)}")
