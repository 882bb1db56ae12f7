"""Measures the host memory that one process would take beside a real GPU.

That is what it takes here, plus the large tensors that the mock keeps as zeros without memory.
"""

import os
import resource
import time
from collections import deque
from typing import Final

import psutil
import torch

from ..gpu.machine import Machine
from ..gpu.models import GIB
from ..gpu.trend import KEPT_STEPS, rise
from .report import HostUse, own_host

CUDA_BYTES: Final = 2 * GIB  # assumed for the libraries, kernels and buffers of CUDA and NCCL


class HostMeter:
    """Follows the host memory of the process that has ``machine``."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._tensor_bytes = deque[int](maxlen=KEPT_STEPS)  # at the end of each step

    def end_step(self) -> None:
        hollow_bytes, _ = torch.ops.mock_gpu.hollow_bytes()
        self._tensor_bytes.append(hollow_bytes + self._machine.pinned_memory.requested.current)

    def use(self) -> HostUse:
        machine = self._machine
        _, hollow_bytes = torch.ops.mock_gpu.hollow_bytes()
        rest_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
        rest_bytes += CUDA_BYTES if machine.user_pid else 0
        return HostUse(
            host=own_host(),
            local_rank=int(os.getenv("LOCAL_RANK") or machine.world_rank),
            peak_bytes=rest_bytes + hollow_bytes + machine.pinned_memory.peak_bytes,
            training_bytes=rest_bytes + max(self._tensor_bytes, default=0),
            growth_bytes=round(rise(list(self._tensor_bytes))),
            began_s=psutil.Process().create_time(),
            ended_s=time.time(),
        )
