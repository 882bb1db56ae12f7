"""Wraps the small stand-ins for a mocked model's parameters in a model that the Trainer can train."""

from __future__ import annotations

import os
import sys

import torch
from torch import nn

from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model.bucket_groups import Group, groups_of

from . import weightless
from .memory import footprint
from .model import Mocked, mock_modules, mocked


class Trained(nn.Module):
    """Presents the small stand-ins for a mocked model's parameters to the Trainer, in the same buckets."""

    def __init__(self, model: Mocked) -> None:
        super().__init__()
        with weightless.kept():
            self.values = nn.ParameterList(model.values.values())
        self._buckets = model.buckets

    def groups(self) -> list[Group]:
        return [bucket.group() for bucket in self._buckets] or groups_of(self.values)


def stand_in(model: nn.Module, optimizer: torch.optim.Optimizer) -> Trained:
    """Mock ``model``, switch ``optimizer`` to its small stand-in parameters, and return those as a model.

    Raises ConfigError if the optimizer already has state.
    """
    if optimizer.state:
        raise ConfigError("the optimizer has a state already: with FTHSDP_EMULATE a model begins anew")
    names = {id(parameter): name for name, parameter in model.named_parameters()}
    values = mocked(mock_modules(model)).values
    for group in optimizer.param_groups:
        group["params"] = [values[names[id(p)]] for p in group["params"] if names.get(id(p)) in values]
    _print_footprint_once(model, optimizer)
    return Trained(mocked(model))


def _print_footprint_once(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """On one rank of the job, print the GPU memory footprint after the first forward pass."""
    if {os.environ.get(name, "0") for name in ("FTHSDP_REPLICA", "RANK")} != {"0"}:
        return

    def print_footprint(*unused: object) -> None:
        print(f"emulated: {footprint(model, optimizer)}", file=sys.stderr, flush=True)
        handle.remove()

    handle = model.register_forward_hook(print_footprint)
