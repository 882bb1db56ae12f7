"""Compares two computations of one step, to find a transient error before its gradient is sent
(docs/train.md)."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np

from ftruntime.driver.compute_memory import ComputeMemory, wait_for
from ftruntime.driver.worker import Work


@dataclass(eq=False, repr=False)
class Duplication:
    """Compares the gradients of a step that is computed twice, to detect transient errors. The training
    thread passes each bucket of the first computation to ``first``, and of the second to ``second``.

    ready:    is called with each bucket that has the same bits in both passes
    differs:  is called with the first bucket that differs; ``ready`` is not called after that
    """

    _memory: ComputeMemory
    _ready: Callable[[Work, int, Any], object]
    _differs: Callable[[int], object]

    def __post_init__(self) -> None:
        self._expected: dict[int, tuple[Any, Any]] = {}  # block and event

    def first(self, work: Work, bucket: int, event: Any) -> None:
        self._expected.setdefault(bucket, (work.grads[bucket], event))

    def second(self, work: Work, bucket: int, event: Any) -> None:
        """Wait for the device, and compare a bucket of the second pass with the first. A bucket that is
        reported again is ignored."""
        if bucket not in self._expected:
            return
        expected, expected_event = self._expected.pop(bucket)
        wait_for(expected_event, event)
        if self._equal(expected, work.grads[bucket]):
            self._ready(work, bucket, event)
        else:
            self._expected.clear()
            self._differs(bucket)

    def _equal(self, one: Any, other: Any) -> bool:
        """Compare two blocks byte by byte, so that a NaN equals itself."""
        if self._memory.on_cpu:
            return np.array_equal(one, other)
        return bool(self._memory.tensor(one).equal(self._memory.tensor(other)))
