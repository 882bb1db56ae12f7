"""Holds everything that training changes at one rank, and applies updates to it."""

from __future__ import annotations

from importlib import import_module
from typing import Any


def __getattr__(name: str) -> Any:
    """Keep ``State`` importable from here: in earlier releases this package was ``training_state``."""
    if name != "State":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module(".training_state", __name__).State
