"""Allocates page-locked host memory, which a device can read and write directly.

torch's allocator rounds each request up to a power of two, which can double the memory of a state's copy.
Large blocks are therefore mapped at their exact size and registered with the CUDA driver.
"""

import numpy as np
import torch

from ftruntime.ftar.device.cuda_driver import active_context, pin
from ftruntime.system.memory import MAPPED, Bytes, mapped


def pinned(size: int) -> Bytes:
    """Return ``size`` uninitialised bytes of pinned memory. Raises MemoryError."""
    return pinned_tensor(size).numpy()


def pinned_tensor(size: int) -> torch.Tensor:
    if size >= MAPPED and (context := active_context()):
        return torch.from_numpy(pin(np.frombuffer(mapped(size), np.uint8), context))
    try:
        return torch.empty(size, dtype=torch.uint8, pin_memory=True)
    except RuntimeError as error:  # torch has no MemoryError
        raise MemoryError(f"{size} bytes of pinned memory: {str(error).splitlines()[0]}") from None
