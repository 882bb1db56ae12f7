"""A step that is computed twice, to find a transient error before its gradient is sent (docs/batch.md)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from ftruntime.driver.compute_memory import Place
from ftruntime.driver.worker import Work


class Duplication:
    """The ``ready`` callbacks of both passes, on the training thread.

    ready:    gets each bucket of the second pass that has the bits of the first
    differs:  gets the first bucket that has not; nothing is ready after that
    """

    def __init__(
        self, place: Place, ready: Callable[[Work, int, Any], object], differs: Callable[[int], object]
    ) -> None:
        self._place, self._ready, self._differs = place, ready, differs
        self._expected: dict[int, tuple[Any, Any]] = {}  # block and event

    def first(self, work: Work, bucket: int, event: Any) -> None:
        self._expected.setdefault(bucket, (work.grads[bucket], event))

    def second(self, work: Work, bucket: int, event: Any) -> None:
        """Waits for the device. A bucket that is reported again is ignored."""
        if bucket not in self._expected:
            return
        expected, expected_event = self._expected.pop(bucket)
        for awaited in (expected_event, event):
            if awaited is not None:
                awaited.synchronize()
        if self._equal(expected, work.grads[bucket]):
            self._ready(work, bucket, event)
        else:
            self._expected.clear()
            self._differs(bucket)

    def _equal(self, one: Any, other: Any) -> bool:
        """Blocks are bytes, so a NaN equals itself."""
        if self._place.near:
            return np.array_equal(one, other)
        return bool(self._place.tensor(one).equal(self._place.tensor(other)))
