"""Mocks of a model's modules: real shapes, hooks and collectives, without arithmetic or memory.

emulator/README.md explains how to use them, and which parts still run for real.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from ftruntime.compat.torch_version import require_torch

if TYPE_CHECKING:
    from .memory import Footprint, footprint
    from .model import mock_modules

_LAZY = {"Footprint": ".memory", "footprint": ".memory", "mock_modules": ".model"}
__all__ = ["Footprint", "footprint", "mock_modules"]


def __getattr__(name: str) -> Any:
    if name not in _LAZY:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    require_torch("a mock module")
    return getattr(import_module(_LAZY[name], __name__), name)
