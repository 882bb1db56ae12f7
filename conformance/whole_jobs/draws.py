"""Draws random numbers for the jobs, and checks that the runtime's seeds never repeat them."""

import random
from collections.abc import Iterable
from typing import Final

import numpy as np
import torch

RETRIED_STEPS: Final = 5  # by which a retry or an operator's order may move a sample


def draw(device: torch.device | str = "cpu") -> list[float]:
    """Draw from the global generators of torch, NumPy and Python. No two draws are equal by chance."""
    return [torch.rand((), dtype=torch.float64, device=device).item(), np.random.rand(), random.random()]


class Draws:
    """Asserts that a process gets a number again only where it repeats the same work.

    A comparison with the run without faults cannot show that: both would have one dropout mask in all steps.
    """

    def __init__(self) -> None:
        self._seen: dict[float, tuple[object, int]] = {}

    def note(self, numbers: Iterable[float], work: object, step: int) -> None:
        for number in numbers:
            first, then = self._seen.setdefault(number, (work, step))
            assert first == work and abs(step - then) <= RETRIED_STEPS, (
                f"{work} in step {step} has the random numbers of {first} in step {then}"
            )
