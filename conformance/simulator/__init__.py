"""Runs the shipped runtime under a virtual operating system, through drawn faults (simulator/README.md)."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .suite import SimulatorConformance

__all__ = ["SimulatorConformance"]


# Lazy, because the simulator's own process must replace the operating system before it imports the runtime.
def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(".suite", __name__), name)
