"""What ``ftruntime.train`` finds with FTHSDP_EMULATE=1: a stand-in for every model."""

from __future__ import annotations

import torch
from torch import nn

from . import weightless


class Emulated:
    """Mocks the Trainer's model. After ``begin`` modules take no memory; ``train`` returns what to train."""

    def begin(self) -> None:
        weightless.begin()

    def train(self, model: nn.Module, optimizer: torch.optim.Optimizer) -> nn.Module:
        from .trained import stand_in

        return stand_in(model, optimizer)
