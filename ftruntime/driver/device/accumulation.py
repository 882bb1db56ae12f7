"""Accumulates gradients across the attempts at one step.

If the global batch is constant, the retry of a failed round gives a replica additional samples. The training
loop computes only those, as an ordinary ``Work``, and their gradients are added to the earlier ones. Each
attempt has its own buffers, because transfers of the failed round may still read the previous ones.
"""

from collections.abc import Callable, Container
from typing import Any

from ftruntime.driver.compute_memory import ComputeMemory, wait_for
from ftruntime.driver.ring_bytes import adder
from ftruntime.driver.worker import Work


class Accumulation:
    """Adds the gradients of an ``earlier`` attempt at the same step to each newly computed bucket, and then
    passes the bucket to ``ready``. It runs on the training thread, so the earlier attempt has already
    finished.
    """

    def __init__(
        self,
        memory: ComputeMemory,
        dtype: str,
        ready: Callable[[Work, int, Any], object],
        earlier: Accumulation | None,
        narrow: Container[int] = (),
    ) -> None:
        self._memory = memory
        self._dtype = dtype
        self._narrow = narrow
        self._ready = ready
        self._totals: dict[int, tuple[Any, Any, Any]] = {}  # by bucket: block, last event, scale
        self._earlier: dict[int, tuple[Any, Any, Any]] | None = None if earlier is None else earlier._totals

    def move_earlier_to_host(self) -> None:
        """Move the previous attempt's gradients to host memory: a nearly full GPU cannot hold two sets."""
        assert self._earlier is not None, "there is an earlier part"
        for bucket, (block, event, scale) in self._earlier.items():
            self._earlier[bucket] = self._memory.fetch(block, event), None, scale

    def forget(self) -> None:
        """Forget the buckets so far, so that they can be reported again."""
        assert self._earlier is None, "an earlier part is added only once"
        self._totals.clear()

    def __call__(self, work: Work, bucket: int, event: Any) -> None:
        if bucket in self._totals:
            return
        block = work.grads[bucket]
        scale = (work.scales or {}).get(bucket, 1.0)
        if self._earlier is not None:
            kept, kept_event, kept_scale = self._earlier.pop(bucket)
            event = self._add(bucket, block, event, kept, kept_event, lambda: kept_scale / scale)
        self._totals[bucket] = block, event, scale
        self._ready(work, bucket, event)

    def _add(
        self, bucket: int, block: Any, event: Any, kept: Any, kept_event: Any, factor: Callable[[], Any]
    ) -> Any:
        if self._memory.on_cpu:
            adder(self._dtype)(kept, block, block)
            return event
        import torch  # a device's blocks are tensors; a driver on the host runs without torch

        wait_for(kept_event, event)
        dtype = torch.bfloat16 if bucket in self._narrow else getattr(torch, self._dtype)
        total, addend = (self._memory.tensor(b).view(dtype) for b in (block, kept))
        total.add_(addend, alpha=float(factor()))
        added = self._memory.mark()
        wait_for(added)  # ``kept`` is freed next, and another stream may get its memory
        return added
