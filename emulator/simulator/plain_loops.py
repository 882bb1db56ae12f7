"""Computes the weights that each script must reach, from nothing but the samples of its steps."""

from collections.abc import Sequence
from typing import Final

import numpy as np

from faultinject.checker.exact_training import MODULUS as MODULUS
from faultinject.checker.exact_training import Weights as Weights
from faultinject.checker.exact_training import gradient_of, updated

ELEMENTS: Final = 8
RATE: Final = 0.05
MOMENTUM: Final = 0.5
FIRST_SCALE: Final = 2.0**10  # of a GradScaler; from here on, some samples overflow
GROWTH_INTERVAL: Final = 2


def sample_gradient(weights: Weights, sample: int) -> Weights:
    """Return the driver script's gradient, which changes entirely with the sample and with the weights."""
    return gradient_of(weights, sample + 3)


def first_shard(position: int) -> Weights:
    return np.arange(position * ELEMENTS, (position + 1) * ELEMENTS, dtype=np.float32)


def shard_after(weights: Weights, samples: Sequence[int]) -> Weights:
    total = sum(sample_gradient(weights, sample) for sample in samples)
    return updated(weights, total, len(samples))


def first_model(samples: int, experiment: int) -> Weights:
    """Return the Trainer script's parameters, one for each sample and a bias, and then their momentum."""
    return np.concatenate([np.linspace(1, 2, samples + 1) + experiment, np.zeros(samples + 1)], dtype="f")


def schedule(step: int) -> float:
    """Return the factor of the learning rate, which differs widely between neighbouring steps."""
    return 1 / (1 + step % 7)


def slopes(weights: Weights) -> Weights:
    """Return the gradient that each sample's loss gives its own parameter."""
    return np.asarray(1 / (1 + np.exp(-weights[:-1] - weights[-1])), np.float32)


def overflows(samples: Sequence[int], scale: float) -> bool:
    return scale >= FIRST_SCALE and any(sample % 4 == 0 for sample in samples)


def scale_after(batches: Sequence[Sequence[int]]) -> float:
    """Return the scale of a GradScaler after the steps with the samples ``batches``."""
    scale, streak = FIRST_SCALE, 0
    for samples in filter(None, batches):
        streak += 1
        if overflows(samples, scale):
            scale, streak = scale / 2, 0
        elif streak == GROWTH_INTERVAL:
            scale, streak = scale * 2, 0
    return scale


def marked(state: Weights, samples: Sequence[int]) -> Weights:
    """Return what the script's hook makes of ``state`` after an overflow, so that it shows its samples."""
    return np.asarray(state + RATE * np.bincount(samples, minlength=len(state)), np.float32)


def model_after(state: Weights, samples: Sequence[int], factor: float = 1.0) -> Weights:
    """Take a step of SGD with momentum. A sample's loss is the softplus of its parameter plus the bias."""
    if not samples:
        return state
    weights, momentum = np.split(state, 2)
    gradient = np.zeros_like(weights)
    gradient[:-1] = slopes(weights) * np.bincount(samples, minlength=len(weights) - 1) / len(samples)
    gradient[-1] = gradient.sum()
    momentum = MOMENTUM * momentum + gradient
    return np.concatenate([weights - factor * RATE * momentum, momentum], dtype="f")
