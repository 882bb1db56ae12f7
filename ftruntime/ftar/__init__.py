"""FTAR on a GPU with one-sided writes: the protocol's ring on kernels and a wire (docs/ftar.md)."""

import importlib
from typing import TYPE_CHECKING, Any

from ftruntime.seams import Failure

if TYPE_CHECKING:
    from .communicator import Communicator
    from .device.engine import Engine
    from .exchange import Patience
    from .native.loop import NativeLoop

__all__ = ["Communicator", "Engine", "Failure", "NativeLoop", "Patience"]

# These need Triton; the collective back end and the CUDA helpers of this package do not.
_LAZY = {
    "Communicator": "communicator",
    "Engine": "device.engine",
    "NativeLoop": "native.loop",
    "Patience": "exchange",
}


def __getattr__(name: str) -> Any:
    if name not in _LAZY:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_LAZY[name]}"), name)
