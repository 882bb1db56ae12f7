"""FTAR, the fault-tolerant all-reduce, implemented with GPU kernels and one-sided writes (ftar/README.md).

These terms are used throughout the package:

    wire   a transport with one-sided writes, such as RDMA (``transport/wire.py``)
    card   the connection details that a member publishes, so that other members can reach it
    slot   a registered buffer for one chunk. A member has C send slots and C receive slots of S bytes
    grant  the permission, given to the left neighbour for one round, to write into the receive slots
    give   to produce a chunk for the right neighbour; to *take* is to consume one from the left
"""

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
