"""A tiny stand-in for a rank's model shard: a few numbers per bucket, with gradients derived from samples."""

import hashlib
from collections.abc import Sequence
from typing import Any

import numpy as np

from faultinject.checker.exact_training import ELEMENTS as ELEMENTS
from faultinject.checker.exact_training import MODULUS, placeholder_gradient, placeholder_updated
from ftruntime.driver import Work
from ftruntime.protocol.plan import Plan

BUCKET_BYTES = 4 * ELEMENTS


def numbers_of_samples(work: Work, position: int, bucket: int, count: int) -> Any:
    """Return ``count`` float32 numbers that depend only on the samples of ``work``, and on their place."""
    key = repr((work.ranges, work.corpus_digest, position, bucket)).encode()
    return np.frombuffer(hashlib.shake_128(key).digest(2 * count), np.int16) / np.float32(10_000)


class SmallShard:
    """Trains a few integers for each bucket, which the checker can compute from the steps' samples."""

    dtype = "float32"

    def __init__(self, position: int, buckets: int) -> None:
        self._position = position
        self._count = buckets
        self._numbers = np.zeros((buckets, ELEMENTS), np.float32)

    def gradient(self, work: Work, bucket: int) -> Any:
        """Return the bytes of the gradient of ``bucket``."""
        ranges = ((each.stream, each.start, each.count) for each in work.ranges)
        return placeholder_gradient(self._numbers[bucket], ranges).view(np.uint8)

    def state(self) -> list[Any]:
        return [self._numbers.reshape(-1).view(np.uint8).data]

    def names(self) -> list[str]:
        return ["miniature of the model"]

    def _floats(self, sums: Sequence[Any]) -> Any:
        return np.concatenate(sums[: self._count]).view(np.float32).reshape(self._count, -1)

    def square_norm(self, sums: Sequence[Any]) -> float:
        """Return a small number, since the script's ranks clip their gradients by the replica's norm."""
        return float(np.square(self._floats(sums), dtype=np.float64).sum()) / MODULUS**2

    def apply(self, sums: Sequence[Any], plan: Plan, scalars: Sequence[float]) -> None:
        total = self._floats(sums)
        self._numbers[:] = placeholder_updated(
            self._numbers, total, self._position, plan.divisor, plan.lr_factor
        )

    def installed(self) -> None:
        """Do nothing, since no other value is derived from the state."""

    def warm_up(self) -> None:
        """Do nothing, since the first step is as fast as any other."""
