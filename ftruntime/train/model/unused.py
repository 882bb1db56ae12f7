"""Detects parameters that got no gradient in any replica, so that the optimizer can skip them.

A rank without a gradient for a parameter contributes -0.0. The all-reduced sum is -0.0 only if all ranks did,
because -0.0 + 0.0 is 0.0. This needs no extra message, and also reaches a replica that is catching up. If a
collective loses the sign, all replicas see an ordinary zero gradient.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor

from .bucket_groups import Group, is_narrow
from .replica_collectives import distinct

UNUSED: Final = -0.0
_UNUSED_BITS: Final = frozenset(torch.iinfo(kind).min for kind in (torch.int16, torch.int32))


def markable(groups: Sequence[Group], names: dict[Tensor, str]) -> set[Tensor]:
    """Return the parameters that can be marked as unused: those whose shard is not empty at any rank.

    All ranks of the replica must call it.
    """
    pieces = [piece for group in groups for piece in group.pieces]
    own = sorted(names[piece.param] for piece in pieces if not piece.numel)
    empty = {name for held in distinct(own) for name in held.value}
    return {piece.param for piece in pieces if names[piece.param] not in empty}


def mark_used(flat: Tensor, starts: list[int]) -> None:
    """Remove any negative zero from the first elements, at ``starts``, of the gradients in ``flat``."""
    if flat.is_cpu and flat.dtype == torch.float32:
        flat.numpy()[starts] += 0.0
    elif starts:
        torch._foreach_add_([flat[start : start + 1] for start in starts], 0.0)


class UsedMarks:
    """Does ``mark_used`` for full buckets on a GPU, with one call in place of one for each parameter."""

    def __init__(self) -> None:
        self._operands: dict[tuple[object, ...], tuple[Tensor, Tensor]] = {}

    def mark(self, flat: Tensor, starts: list[int]) -> None:
        key = (flat.dtype, *starts)
        if key not in self._operands:  # the copy waits for the zeros, so any stream may read both
            self._operands[key] = flat.new_zeros(len(starts)), torch.tensor(starts, device=flat.device)
        zeros, indices = self._operands[key]
        flat.index_add_(0, indices, zeros)


class UnusedParameters:
    """Finds the parameters that no replica has used, by the negative zeros in the summed buckets."""

    def __init__(self, groups: Sequence[Group], device: torch.device) -> None:
        self._groups = groups
        pieces = [[piece for piece in group.pieces if piece.numel] for group in groups]
        self._pieces = [(bucket, piece) for bucket, some in enumerate(pieces) for piece in some]
        self._starts = [
            torch.tensor([p.start for p in some], dtype=torch.int64).to(device) for some in pieces
        ]

    def _bit_types(self, sums: Sequence[Tensor]) -> list[torch.dtype]:
        """Return for each bucket the type of integers whose lowest value has the bits of a negative zero."""
        return [torch.int16 if narrow else torch.int32 for narrow in map(is_narrow, sums, self._groups)]

    def firsts(self, sums: Sequence[Tensor]) -> Tensor:
        """Return the bits of the first element of each parameter's gradient in the buckets ``sums``."""
        starts = zip(sums, self._bit_types(sums), self._starts, strict=False)
        return torch.cat([flat.view(kind).index_select(0, at.to(flat.device)) for flat, kind, at in starts])

    def find(self, sums: Sequence[Tensor], firsts: Tensor | None = None) -> set[Tensor]:
        """Return the parameters that got no gradient in any replica, given the summed buckets ``sums``.

        ``firsts`` may be a host copy of ``self.firsts(sums)``, the first element of each gradient. If that
        copy holds no negative zero, all parameters were used, and the call does not wait for the device.
        """
        firsts = self.firsts(sums) if firsts is None else firsts
        if _UNUSED_BITS.isdisjoint(firsts.tolist()):
            return set()
        kinds = self._bit_types(sums)
        marks = [torch.iinfo(kind).min for kind in kinds]
        pairs = zip(self._pieces, firsts.tolist(), strict=True)
        marked = [(bucket, piece) for (bucket, piece), first in pairs if first == marks[bucket]]
        if not marked:
            return set()
        bits = [block.view(kind) for block, kind in zip(sums, kinds, strict=False)]
        highest = torch.stack([bits[bucket][p.start : p.start + p.numel].max() for bucket, p in marked])
        return {p.param for (at, p), most in zip(marked, highest.tolist(), strict=True) if most == marks[at]}
