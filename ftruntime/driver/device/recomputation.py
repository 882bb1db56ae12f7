"""Checksums the gradients of a microbatch that is computed again to check another replica (docs/train.md)."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from ftruntime.driver.compute_memory import ComputeMemory, block_check
from ftruntime.driver.worker import Work


@dataclass(eq=False, repr=False)
class Recomputation:
    """Checksums the gradients of a recomputed microbatch. Call the object for each finished bucket.

    After the last bucket, ``run`` computes the checksums on a background thread. ``done`` is called on that
    thread, with 8 bytes for each bucket, which are zeros if a sample could not be read.
    """

    _memory: ComputeMemory
    _run: Callable[[Callable[[], None]], object]
    _done: Callable[[bytes], object]

    def __post_init__(self) -> None:
        self._events: dict[int, Any] = {}

    def __call__(self, work: Work, bucket: int, event: Any) -> None:
        if bucket not in self._events:
            self._events[bucket] = event
            if len(self._events) == len(work.grads):
                self._run(lambda: self._checksum(work))

    def _checksum(self, work: Work) -> None:
        checks = (block_check(self._memory, grad, self._events[i]) for i, grad in enumerate(work.grads))
        sums = b"".join(checks)
        self._done(bytes(len(sums)) if work.has_damage else sums)  # or its GPU would look faulty
