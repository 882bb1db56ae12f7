"""``mock_modules``: replaces a model's modules with mocks, and its parameters with small stand-ins."""

from __future__ import annotations

import zlib

from torch import nn
from torch.distributed.fsdp import FSDPModule

from ftruntime.train.torch_internals import param_groups_of

from .mock import Common, Mock
from .sharded import Bucket
from .small import small, small_gradient

MARK = "_fthsdp_mocked"


class Mocked:
    """The state attached to a mocked ``model``.

    common:   the state that its mocks share, such as the bytes kept for the backward pass
    buckets:  one for each FSDP module, in the order in which a backward pass finishes them; none without FSDP
    values:   this rank's small stand-in for each trained parameter, by name and in the model's order
    """

    def __init__(self, model: nn.Module) -> None:
        self.model, self.common = model, Common()
        names = {id(parameter): name for name, parameter in model.named_parameters()}
        self.buckets = [
            Bucket(module, group, names, self.common.boundary)
            for module in reversed([m for m in model.modules() if isinstance(m, FSDPModule)])
            for group in param_groups_of(module)
        ]
        trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
        if self.buckets:
            found = {n: v for b in self.buckets for n, v in zip(b.names, b.values, strict=True)}
            self.values = {name: found[name] for name in trained if name in found}
        else:
            self.values = {name: nn.Parameter(small(name, p.numel(), 0)) for name, p in trained.items()}
            self.common.boundary.backward = self._add_gradients

    def _add_gradients(self) -> None:
        """Accumulate the stand-in parameters' gradients in ``.grad``, for a model without FSDP."""
        boundary = self.common.boundary
        for name, value in self.values.items():
            gradient = small_gradient(value.detach(), boundary.seed, boundary.rows, zlib.crc32(name.encode()))
            value.grad = gradient if value.grad is None else value.grad + gradient


def mock_modules(model: nn.Module) -> nn.Module:
    """Mock ``model`` in place: every module returns outputs of the right shapes without computing.

    Parameters keep their shapes and take no memory. Hooks fire in their usual order. FSDP2's collectives
    carry a millionth of the real data. Gradients exist but hold no values, and the model's outputs are zeros.
    Raises ConfigError if the model cannot be mocked (emulator/README.md).
    """
    if not hasattr(model, MARK):
        if any(not parameter.is_meta for parameter in model.parameters()):
            model.to("meta")
        object.__setattr__(model, MARK, Mocked(model))
        for module in list(model.modules()):
            module.forward = Mock(module, mocked(model).common)
    return model


def mocked(model: nn.Module) -> Mocked:
    """Return the state that ``mock_modules`` has attached to a model. Raises AttributeError without one."""
    found: Mocked = getattr(model, MARK)
    return found
