"""Mock GPUs: torch's ``cuda`` device on a machine that has none (docs/dry-runs.md)."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from ftruntime.compat.torch_version import require_torch

if TYPE_CHECKING:
    from .installation import install, installed

_LAZY = {"install": ".installation", "installed": ".installation"}
__all__ = ["install", "installed"]


def __getattr__(name: str) -> Any:
    if name not in _LAZY:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    require_torch("a mock GPU")
    return getattr(import_module(_LAZY[name], __name__), name)
