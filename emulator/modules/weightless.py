"""Puts new modules' parameters and buffers on the meta device, so they have full shapes but no memory.

Each parameter is replaced at the moment when a module registers it. torch has reserved the parameter's memory
by then, but nothing has written to that memory, and it is freed at once. So a layer of any size costs
nothing. Moving such a model to a device does nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.module import (
    register_module_buffer_registration_hook,
    register_module_parameter_registration_hook,
)

_real_to, _real_cuda = nn.Module.to, nn.Module.cuda
_kept = 0  # how many callers of ``kept`` want real memory at present


def begin() -> None:
    """Put the parameters and buffers of all new modules on the meta device, for the rest of this process."""
    register_module_parameter_registration_hook(_parameter)  # type: ignore[arg-type]
    register_module_buffer_registration_hook(_buffer)  # type: ignore[arg-type]
    nn.Module.to, nn.Module.cuda = _to, _cuda  # type: ignore[method-assign,assignment]


@contextmanager
def kept() -> Iterator[None]:
    """Give real memory to the modules that are made inside this context."""
    global _kept
    _kept += 1
    try:
        yield
    finally:
        _kept -= 1


def _parameter(module: nn.Module, name: str, parameter: nn.Parameter | None) -> nn.Parameter | None:
    if parameter is None or parameter.is_meta or _kept:
        return None  # as it is
    return nn.Parameter(parameter.detach().to("meta"), parameter.requires_grad)


def _buffer(module: nn.Module, name: str, buffer: Tensor | None) -> Tensor | None:
    return None if buffer is None or buffer.is_meta or _kept else buffer.detach().to("meta")


def _to(module: nn.Module, *where: Any, **how: Any) -> nn.Module:
    """Replace ``Module.to``, so that a module on the meta device changes its dtype but not its device."""
    if not _weightless(module):
        return _real_to(module, *where, **how)
    _, dtype, *_ = torch._C._nn._parse_to(*where, **how)
    return module if dtype is None else _real_to(module, dtype)


def _cuda(module: nn.Module, device: Any = None) -> nn.Module:
    return module if _weightless(module) else _real_cuda(module, device)


def _weightless(module: nn.Module) -> bool:
    return any(tensor.is_meta for tensor in chain(module.parameters(), module.buffers()))
