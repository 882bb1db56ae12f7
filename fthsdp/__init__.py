"""Fault-tolerant training of PyTorch models: ``from fthsdp import Trainer`` (docs/train.md).

This package offers every public name of ``ftruntime.train``. They are imported on first use, so that the
command line starts without loading torch, and the pytest plugin without loading the runtime.
"""

from __future__ import annotations

from importlib import import_module as _import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ftruntime.train import *  # noqa: F403


def __getattr__(name: str) -> Any:
    train = _import_module("ftruntime.train")
    if name != "__all__" and name not in train.__all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(train, name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__getattr__("__all__")})
