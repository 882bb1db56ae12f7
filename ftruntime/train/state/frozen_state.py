"""Keeps a copy of the state for donors and checkpoints while the script may change the original."""

import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, Final

import torch
from torch import Tensor

from ftruntime.driver.compute_memory import ComputeMemory, host_copy
from ftruntime.protocol.save_turns import DEADLINE_S, RETRY_S
from ftruntime.system.memory import Bytes
from ftruntime.train.model.accelerator import as_tensor
from ftruntime.train.model.tensor_memory import bytes_of, local

from .frozen_weights import FrozenWeights
from .state_tensor import Part

# A round trip, such as eval() and train() of a schedule-free optimizer, may be off by so many roundings.
ROUNDINGS: Final = 8


class FrozenState:
    """Holds a host-memory ``copy`` of the training state's byte buffers. Raises MemoryError."""

    def __init__(self, views: Sequence[Any], memory: ComputeMemory, weights: FrozenWeights) -> None:
        self._weights = weights
        self.copy = weights.copy(views, partial(host_copy, memory), wanted=weights.swapped)

    @cached_property
    def views(self) -> list[Any]:
        """All of the state, which a recovering replica needs and a checkpoint does not. Raises OSError."""
        return [self._weights.piece(self.copy, view).data for view in range(len(self.copy.pieces))]

    def restore(
        self, parts: Sequence[Part], round_trips: bool, ignored: Collection[tuple[str, ...]] = ()
    ) -> str:
        """Copy the saved bytes back into the tensors ``parts``. Return the name of the first tensor that had
        changed by more than a rounding error, or "". Those with a path in ``ignored`` stay as they are.

        In 16-bit types a real change can be as small as a rounding error, so by default any difference counts
        there. Set ``round_trips`` to tolerate rounding in those types too. That is needed if weights are
        changed and then changed back, as schedule-free optimizers do.
        """
        changed = ""
        parts = [part for part in parts if local(part.tensor).numel()]
        for view, (part, piece) in enumerate(zip(parts, self.copy.pieces, strict=False)):
            if part.path in ignored:
                continue
            now = bytes_of(part.tensor)
            if piece is None:
                if self._weights.fits(now, self.copy.frozen[view]):
                    continue
                self._weights.swapped.add(view)
            then = as_tensor(self._awaited_piece(view)).to(now.device)
            if now.shape != then.shape:
                return changed or part.name
            if not torch.equal(now, then):
                dtype = part.tensor.dtype
                may_round = dtype.is_floating_point and dtype.itemsize >= (2 if round_trips else 4)
                if not (may_round and _is_rounded(now.view(dtype), then.view(dtype))):
                    changed = changed or part.name
                now.copy_(then)
        return changed

    def _awaited_piece(self, view: int) -> Bytes:
        """Wait out an outage of the storage, which would otherwise end all replicas that pause together."""
        until_s = time.monotonic() + DEADLINE_S
        while time.monotonic() < until_s:
            with suppress(OSError):
                return self._weights.piece(self.copy, view)
            time.sleep(RETRY_S)
        return self._weights.piece(self.copy, view)


def _is_rounded(now: Tensor, then: Tensor) -> bool:
    return bool((now - then).abs().max() <= ROUNDINGS * torch.finfo(then.dtype).eps * then.abs().max())
