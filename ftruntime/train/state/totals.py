"""Defines the last bucket of a step: the loss, its weight, counts, the used parameters and buffers' changes.

Replicas sum it like a gradient. A replica that catches up gets it with the gradients, so it divides by the
same weight, sees the same loss, and skips the same parameters.
"""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.amp.grad_scaler import GradScaler

from ftruntime.ftar.device.flags import EXACT_BYTES
from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model.layout import ReplicaLayout

from .buffers import Buffers

HEAD: Final = 4  # float32 elements before the metrics, which have two each
SAMPLES: Final = 2  # the element that counts the samples


class Totals(NamedTuple):
    """Holds one step's loss, loss weight, sample counts and metrics, each summed over all replicas."""

    loss: float
    weight: float
    samples: float
    damaged: float
    sums: Mapping[str, float] = {}  # of value x weight, for each metric
    weights: Mapping[str, float] = {}
    is_scaled_up: bool = False  # whether a scaler has multiplied the losses by more than 1


class Tally:
    """Sums one rank's losses over the microbatches of a step. Tensors stay on the device, so nothing
    waits."""

    def __init__(self, samples: int = 0, damaged: int = 0) -> None:
        self.samples = samples
        self.damaged = damaged
        self.loss: Tensor | float = 0.0
        self.weight: Tensor | float = 0.0
        self.metrics: dict[str, tuple[Tensor | float, Tensor | float]] = {}  # the sum and its weight
        self.used: frozenset[str] = frozenset()  # the names of the parameters that have got a gradient

    def add_metric(self, name: str, total: Tensor | float, weight: Tensor | float) -> None:
        total_before, weight_before = self.metrics.get(name, (0.0, 0.0))
        self.metrics[name] = (total_before + total, weight_before + weight)


class UsedFlags:
    """Has an element for each trained parameter of a replica, ``count`` in all, which a rank sets to 1 if it
    has a gradient. If the sum is 0, the optimizer skips that parameter, as in a plain loop.

    The elements of this pipeline stage's parameters, ``names``, begin at ``first``.
    """

    def __init__(self, names: Sequence[str] = (), first: int = 0, count: int = 0) -> None:
        self.count = count
        self._names = names
        self._own = slice(first, first + len(names))
        self._last: tuple[frozenset[str], Tensor] | None = None  # a copy from the host waits for the device

    def write(self, flags: Tensor, used: frozenset[str]) -> None:
        if not self._names:
            return
        if self._last is None or self._last[0] != used:
            self._last = used, flags.new_tensor([name in used for name in self._names])
        flags[self._own].copy_(self._last[1])

    def unused(self, sums: Tensor) -> set[str]:
        """Return the names that no rank has used, given the ``sums`` of the flags."""
        counts = sums[self._own].tolist() if self._names else []
        return {name for name, count in zip(self._names, counts, strict=True) if not count}


class TotalsFormat:
    """Packs a step's loss, counts, metrics (``names``), ``flags`` and ``buffers`` changes, and unpacks them.

    ``bucket_bytes`` has the bucket's size. Buckets above ``EXACT_BYTES`` may be sent in lower precision, so
    the flags and the buffer changes each begin a further bucket if the last would exceed that.

    With a ``scaler``, one more element says whether the step ``is_scaled_up``. A replica that catches up
    needs that before its own scaler has reached the step.
    """

    def __init__(
        self,
        buffers: Buffers,
        names: Sequence[str] = (),
        scaler: GradScaler | None = None,
        flags: UsedFlags | None = None,
    ) -> None:
        self.flags = flags or UsedFlags()
        self.scaler = scaler
        self.buffers = buffers
        self.names = names
        self._head = HEAD + 2 * len(names) + (scaler is not None)
        if 4 * self._head > EXACT_BYTES:
            most = len(names) + (EXACT_BYTES // 4 - self._head) // 2
            raise ConfigError(f"there are {len(names)} metrics: give at most {most}")
        self._changes_at = self._head + self.flags.count
        self.bucket_bytes = [4 * self._head]
        for size in filter(None, [4 * self.flags.count, 4 * buffers.elements]):
            if self.bucket_bytes[-1] + size > EXACT_BYTES:
                self.bucket_bytes.append(0)
            self.bucket_bytes[-1] += size

    def write(self, blocks: Sequence[Tensor], tally: Tally, layout: ReplicaLayout) -> None:
        """Sum loss, counts, metrics and buffer changes over the replica into ``blocks``. All its ranks call
        it."""
        bucket = blocks[0].new_zeros(self._changes_at + self.buffers.elements, dtype=torch.float32)
        # ``fill_``, because assigning a number would copy it from the host, which waits for the device.
        if layout.counts_loss:
            bucket[0].fill_(tally.loss)
        bucket[1].fill_(tally.weight)
        if layout.stages > 1:  # stages without labels may record 0
            dist.all_reduce(bucket[1:2], dist.ReduceOp.MAX, layout.group(layout.dim("pp")))
        if not layout.counts_weight:
            bucket[1].zero_()
        if layout.counts_samples:
            bucket[SAMPLES].fill_(tally.samples)
            bucket[3].fill_(tally.damaged)
        for name, pair in tally.metrics.items():
            for at, value in enumerate(pair, HEAD + 2 * self.names.index(name)):
                bucket[at].fill_(value)
        if self.scaler is not None:
            bucket[self._head - 1].fill_(self.scaler.get_scale() > 1)
        self.flags.write(bucket[self._head :], tally.used)
        self.buffers.take_changes(bucket[self._changes_at :])
        if layout.ranks > 1:
            dist.all_reduce(bucket)
        torch.split_with_sizes_copy(bucket.view(torch.uint8), list(map(len, blocks)), out=list(blocks))

    def head_of(self, first: Tensor) -> Tensor:
        """Return a float32 view of the start of the bucket ``first``, where the fields of ``Totals`` lie."""
        return first[: 4 * self._head].view(torch.float32)

    def flags_of(self, sums: Sequence[Tensor]) -> Tensor:
        """Return a float32 view of the ``flags`` in the last buckets of ``sums``."""
        first, *others = sums[-len(self.bucket_bytes) :]
        rest = others[0] if 4 * self._changes_at > EXACT_BYTES else first[4 * self._head :]
        return rest[: 4 * self.flags.count].view(torch.float32)

    def read(self, blocks: Sequence[Tensor], head: Tensor | None = None) -> tuple[Totals, Tensor]:
        """Unpack the summed loss, counts and metrics, and the buffer changes, from ``blocks``. This waits for
        the device, unless ``head`` is a host copy of the result of ``head_of``."""
        bucket = (torch.cat(list(blocks)) if len(blocks) > 1 else blocks[0]).view(torch.float32)
        loss, weight, samples, damaged, *pairs = (self.head_of(blocks[0]) if head is None else head).tolist()
        is_scaled_up = self.scaler is not None and pairs.pop() > 0
        sums = dict(zip(self.names, pairs[::2], strict=True))
        weights = dict(zip(self.names, pairs[1::2], strict=True))
        return Totals(loss, weight, samples, damaged, sums, weights, is_scaled_up), bucket[self._changes_at :]
