"""Habits of public trainers that keep state in the process, so that an old one differs from a new one."""

import itertools
import random
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader

LATE = 1  # the first step with the habits; in the warm-up they would mark the script as not reproducible


class UnsavedHabits:
    """Changes logits by late noise, a second loader, a loss-aware noise level and a random length."""

    def __init__(self) -> None:
        self._noise = torch.Generator().manual_seed(7)
        self._draws = random.Random(7)
        factors: Any = torch.linspace(0.5, 1.5, 22)
        self._second: Iterator[Tensor] = itertools.cycle(DataLoader(factors, 2, generator=self._noise))
        self._losses = [1.0, 1.0, 1.0]  # the latest at each noise level

    def __call__(self, logits: Tensor, step: int) -> Tensor:
        if step < LATE:
            return logits
        (level,) = self._draws.choices(range(3), self._losses)
        self._losses[level] = 0.1 + logits.detach().float().nan_to_num(0, 0, 0).abs().mean().item()
        kept = torch.arange(logits.shape[1]) < self._draws.randint(1, logits.shape[1])
        noise = level * torch.randn(logits.shape, generator=self._noise)
        return logits * (kept[:, None] * next(self._second).mean()).to(logits) + noise.to(logits)
