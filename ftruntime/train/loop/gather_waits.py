"""Measures how long a rank waits for FSDP's all-gathers in its forward passes.

All ranks of a sharded replica take equally long for a step. The slow one is the one that does not wait.
"""

import time
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule


class GatherWaits:
    """Takes timestamps before and after FSDP's forward hook of each module, using events on an
    accelerator."""

    def __init__(self, model: nn.Module, device: torch.device) -> None:
        self._device = device
        self._stamps: list[Any] | None = None  # None outside of a step
        hook = torch.compiler.disable(lambda module, args: self._stamp())
        for module in model.modules():
            if isinstance(module, FSDPModule):
                module.register_forward_pre_hook(hook, prepend=True)
                module.register_forward_pre_hook(hook)

    def begin(self) -> Callable[[], float]:
        """Start measuring a step. Returns a function that gives the seconds spent waiting; call it after the
        device has finished the step."""
        stamps: list[Any] = []
        self._stamps = stamps
        return lambda: sum(map(self._between, stamps[::2], stamps[1::2]))

    def end(self) -> None:
        self._stamps = None

    def _stamp(self) -> None:
        if self._stamps is None or not torch.is_grad_enabled():
            return
        if self._device.type == "cpu":
            self._stamps.append(time.monotonic())
        else:
            event = torch.Event(self._device, enable_timing=True)
            event.record()
            self._stamps.append(event)

    def _between(self, start: Any, end: Any) -> float:
        if self._device.type == "cpu":
            return float(end - start)
        return start.elapsed_time(end) / 1000 if end.query() else 0.0
