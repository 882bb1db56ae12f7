"""Samples the bytes of the weights after each update, so that a save can tell whether they are still those.

A script may change weights through ``.data``, which no version counter shows, as SAM and weight noise do in
every step. A checksum would cost a pass over all weights. This reads at least one byte in ``STRIDE``, so it
finds a change of a whole tensor or of a long row, but may miss one of a few elements.

That would spoil a copy that is made beside the next step, for a checkpoint or a recovering replica. So only
such a step begins with checksums of all weights. A save that is asked for within a step has only the sample.
"""

from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from ftruntime.driver.compute_memory import ComputeMemory
from ftruntime.driver.worker import StateSample
from ftruntime.system.memory import Bytes
from ftruntime.train.model.device_checksums import sums_of
from ftruntime.train.model.tensor_memory import bytes_of, local

from .state_tensor import Part
from .training_state import State

STRIDE: Final = 1021  # odd, so that it meets signs, exponents and mantissas in turn
LEAST: Final = 64  # bytes that are read of a small tensor


def stride_of(size_bytes: int) -> int:
    return min(STRIDE, size_bytes // LEAST | 1)


class _WholeCheck:
    """Compares a copy of one state with checksums from before the step that has run beside the copy.

    tensors:  the bytes of each, with its name, its index among the state's views, and its place in a copy
    """

    def __init__(self, tensors: Sequence[tuple[Tensor, str, int, slice]], memory: ComputeMemory) -> None:
        self._tensors = tensors
        self._memory = memory
        self._is_wanted = False
        self._taken: tuple[Tensor, list[int], Any] | None = None  # the sums, their ends, and their event

    def request(self) -> Callable[[Bytes], str]:
        self._is_wanted = bool(self._tensors)
        return self._differing

    def before_step(self) -> None:
        if self._is_wanted and self._taken is None:
            sums = [sums_of(tensor) for tensor, *_ in self._tensors]
            self._taken = torch.cat(sums), list(accumulate(map(len, sums))), self._memory.mark()

    def _differing(self, copy: Bytes) -> str:
        if self._taken is None:  # no step has begun since the request
            return ""
        sums, ends, after = self._taken
        stored = getattr(copy, "frozen", ())  # these may be left out, and have checksums of their own
        pieces = np.split(self._memory.fetch(sums, after), ends)
        for (_, name, view, place), expected in zip(self._tensors, pieces, strict=False):
            if view not in stored and not np.array_equal(sums_of(torch.from_numpy(copy[place])), expected):
                return name
        return ""


class StateSampler:
    """Samples the tensors of ``state`` that the script has in its hands, and that lie on ``device``."""

    def __init__(self, state: State, device: torch.device, memory: ComputeMemory) -> None:
        self._state = state
        self._device = device
        self._memory = memory
        self._large: list[tuple[Tensor, str, int, slice]] = []  # of which the sample has only a part
        self._whole = _WholeCheck((), memory)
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
        self._whole = whole = _WholeCheck(self._large, self._memory)
        return StateSample(
            self._committed, self._places, self._state.find_write, self._is_written, whole.request
        )

    def before_step(self) -> None:
        """Take checksums if a copy of the state has been asked for. It does not wait for the device."""
        self._whole.before_step()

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
        self._views, self._places, self._large = [], [], []
        start = view = 0
        for part, stored in zip(self._state.parts, self._state.stored, strict=True):
            shard = local(stored.tensor)
            size = shard.numel() * shard.element_size()
            if size and id(part) in sampled and shard.device == self._device:
                stride = stride_of(size)
                self._views.append(bytes_of(shard)[::stride])
                self._places.append((part.name, slice(start, start + size, stride)))
                if stride > 1:
                    self._large.append((bytes_of(shard), part.name, view, slice(start, start + size)))
            start += size
            view += size > 0
