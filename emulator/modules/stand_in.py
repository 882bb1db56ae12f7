"""The entry point through which ``ftruntime.train`` mocks every model if FTHSDP_EMULATE=1."""

from __future__ import annotations

import torch
from torch import nn

from . import weightless


class Emulated:
    """Mocks the Trainer's model. ``begin`` puts new modules on the meta device, and ``train`` returns the
    small model that is trained in its place."""

    def begin(self) -> None:
        weightless.begin()

    def train(self, model: nn.Module, optimizer: torch.optim.Optimizer) -> nn.Module:
        from .trained import stand_in

        return stand_in(model, optimizer)
