"""A model whose numbers are small integers, so that its training is exact in any order of sums.

The simulator's driver script and the placeholder ranks of a dry run train it. A wrong gradient or update
changes the weights entirely and for good, so comparing them with a plain loop's needs no tolerance.
"""

import hashlib
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Any, Final, TypeAlias

import numpy as np
from numpy.typing import NDArray

Weights: TypeAlias = NDArray[np.float32]

MODULUS: Final = 65_521  # float32 adds up to 256 such integers exactly, in any order
ELEMENTS: Final = 16  # of a placeholder rank's bucket
COUNT: Final = 0  # the element of a placeholder's gradient that counts its samples
OF_SAMPLES: Final = slice(0, 2)  # the elements that do not depend on the weights, and so identify the samples


def gradient_of(weights: Weights, data: Any) -> Weights:
    """Return a gradient that changes entirely with the weights, and with the integers ``data``. It is linear
    in those, so the gradient of a sum of samples is the sum of their gradients."""
    return np.asarray((weights.astype(np.float64) + 7) * data % MODULUS, np.float32)


def updated(weights: Weights, total: Any, factor: Any) -> Weights:
    """Return the weights after an update with the summed gradients ``total``, and the integer ``factor``."""
    return np.asarray((weights.astype(np.float64) + total + factor) % MODULUS, np.float32)


def placeholder_gradient(weights: Weights, ranges: Iterable[Sequence[int]]) -> Weights:
    """Return the gradient of the samples ``ranges``, each (stream, start, count), for each row of weights."""
    data = np.zeros(ELEMENTS)
    for stream, start, count in ranges:
        data += _data_before(stream, start + count) - _data_before(stream, start)
    result = gradient_of(weights, data)
    result[..., OF_SAMPLES] = data[OF_SAMPLES] % MODULUS
    # With both signs, the sum over thousands of replicas stays within the integers of float32.
    result[result > MODULUS // 2] -= MODULUS
    return result


def placeholder_updated(weights: Weights, total: Any, position: Any, divisor: int, rate: float) -> Weights:
    """Return a placeholder's weights after an update. ``rate`` is the factor of the learning rate."""
    return updated(weights, total, position + divisor + round(rate * 1e6))


@lru_cache(256)  # the ranks of a process ask for the same samples
def _data_before(stream: int, index: int) -> NDArray[np.float64]:
    """Return the sum of the random data of a stream's samples before ``index``, up to a constant. Samples are
    defined as the differences of these sums, so that a step's cost does not grow with its batch."""
    drawn = hashlib.shake_128(f"{stream}/{index}".encode()).digest(2 * ELEMENTS)
    data = np.frombuffer(drawn, "<u2").astype(np.float64)
    data[COUNT] = index % MODULUS
    return data
