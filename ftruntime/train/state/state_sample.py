"""Samples the bytes of the weights after each update, so that a save can tell whether they are still those.

A script may change weights through ``.data``, which no version counter shows, as SAM and weight noise do in
every step. A checksum would cost a pass over all weights. This reads at least one byte in ``STRIDE``, so it
finds a change of a whole tensor or of a long row, but may miss one of a few elements.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor

from ftruntime.driver.worker import StateSample
from ftruntime.train.model.tensor_memory import bytes_of, local

from .state_tensor import Part
from .training_state import State

STRIDE: Final = 1021  # odd, so that it meets signs, exponents and mantissas in turn
LEAST: Final = 64  # bytes that are read of a small tensor


def stride_of(size_bytes: int) -> int:
    return min(STRIDE, size_bytes // LEAST | 1)


class StateSampler:
    """Samples the tensors of ``state`` that the script has in its hands, and that lie on ``device``."""

    def __init__(self, state: State, device: torch.device) -> None:
        self._state = state
        self._device = device
        self._addresses: list[int] = []
        self._views: list[Tensor] = []
        self._places: list[tuple[str, slice]] = []
        self._committed: Tensor | None = None
        self._has_moved = False
        self._differs: Tensor | None = None  # in any step so far; on the device
        self._host_copy = torch.zeros((), dtype=torch.bool, device="cpu")  # of ``_differs``

    def take(self) -> StateSample | None:
        """Return a sample of the present state. It takes one operation, and does not wait for the device."""
        if (addresses := self.present_addresses()) != self._addresses:
            self._addresses = addresses
            self._locate(self._state.script_parts)
        if not self._views:
            return None
        self._committed = torch.cat(self._views)
        return StateSample(self._committed, self._places, self._state.find_write, self._is_written)

    def present(self) -> list[Tensor]:
        """Return a sample of the tensors that ``take`` has last found, if there are any."""
        return [torch.cat(self._views)] if self._views else []

    def look_for_writes(self) -> None:
        """Note whether the weights differ from the last sample, without waiting for the device. Call it after
        a backward pass, before a script that perturbs its weights can put them back."""
        self._has_moved |= bool(self._addresses) and self.present_addresses() != self._addresses
        if self._committed is None or self._has_moved:
            return
        differs = torch.cat(self._views).ne(self._committed).any()
        if self._differs is None:
            self._differs = differs
            if not differs.is_cpu:
                self._host_copy = self._host_copy.pin_memory()
        self._host_copy.copy_(self._differs.logical_or_(differs), non_blocking=True)

    def _is_written(self) -> bool:
        return self._has_moved or bool(self._host_copy) or self._state.is_written()

    def present_addresses(self) -> list[int]:
        tensors = (part.tensor for part in self._state.script_parts)
        return [getattr(tensor, "_local_tensor", tensor).data_ptr() for tensor in tensors]

    def _locate(self, parts: Sequence[Part]) -> None:
        sampled = set(map(id, parts))
        self._views, self._places = [], []
        start = 0
        for part, stored in zip(self._state.parts, self._state.stored, strict=True):
            shard = local(stored.tensor)
            size = shard.numel() * shard.element_size()
            if size and id(part) in sampled and shard.device == self._device:
                stride = stride_of(size)
                self._views.append(bytes_of(shard)[::stride])
                self._places.append((part.name, slice(start, start + size, stride)))
            start += size
