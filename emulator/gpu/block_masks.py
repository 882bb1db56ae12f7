"""The block masks of FlexAttention, whose sparsity decides the time of its kernels."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from .machine import INTEGER_FACTOR, Machine, PlainTorch, host_view
from .timing.work import TILE


def visited_share(machine: Machine, indices: Tensor, *counts: Tensor | None) -> float | None:
    """Return the fraction of attention blocks that a FlexAttention mask leaves to be computed, or None if the
    mask holds only placeholder values.

    ``counts`` are the numbers of partial and of full blocks in each row of ``indices``.
    """
    given = [count for count in counts if count is not None and count.numel()]
    with machine.lock, PlainTorch():
        if not indices.numel() or not all(machine.access(count).exact for count in given):
            return None
        if not machine.capturing(stream := machine.backend.current_stream(-1)):
            machine.streams.execute(machine.streams.clocks[stream])
        return sum(int(host_view(count).sum()) for count in given) / indices.numel()


class BlockMasks:
    """Replaces ``create_block_mask``, to avoid evaluating a very large mask at every element.

    Such a mask is evaluated only at the corners of its blocks, which suffices for causal, sliding-window and
    document masks. An error in another mask changes no values, since the mock skips attention of this size.
    """

    def __init__(self, machine: Machine, create: Callable[..., Any]) -> None:
        self._limit = machine.compute_bytes * INTEGER_FACTOR // 8  # torch sums the mask in int64
        self._create = create

    def create(
        self,
        compiled: bool,
        mask_mod: Any,
        B: int | None,
        H: int | None,
        Q_LEN: int,
        KV_LEN: int,
        device: Any = None,
        BLOCK_SIZE: Any = TILE,
        _compile: bool = False,
        *more: Any,
        **options: Any,
    ) -> Any:
        """Return a block mask as ``create_block_mask`` does, sampling a very large mask at block corners.
        Unless the call is ``compiled``, the full mask is still allocated, as it would be on a GPU."""
        small = (B or 1) * (H or 1) * Q_LEN * KV_LEN <= self._limit
        exact = small or torch.device(device or "cuda").type != "cuda"
        if exact or not (compiled or _compile):
            whole = self._create(mask_mod, B, H, Q_LEN, KV_LEN, device, BLOCK_SIZE, False, *more, **options)
            if exact:
                return whole
        rows, columns = (BLOCK_SIZE, BLOCK_SIZE) if isinstance(BLOCK_SIZE, int) else BLOCK_SIZE

        def at_corners(batch: Tensor, head: Tensor, query: Tensor, key: Tensor) -> Any:
            return mask_mod(batch, head, _corner(query, rows, Q_LEN), _corner(key, columns, KV_LEN))

        lengths = 2 * -(-Q_LEN // rows), 2 * -(-KV_LEN // columns)
        mask = self._create(at_corners, B, H, *lengths, device, 2, False, *more, **options)
        vars(mask).update(mask_mod=mask_mod, seq_lengths=(Q_LEN, KV_LEN), BLOCK_SIZE=(rows, columns))
        return mask


def _corner(index: Tensor, size: int, length: int) -> Tensor:
    """Map the indices 2k and 2k + 1 to the first and the last position of block k."""
    return (index // 2 * size + index % 2 * (size - 1)).clamp(max=length - 1)
