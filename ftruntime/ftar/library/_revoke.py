"""Ends the work of a NCCL communicator without freeing it, which torch does not offer.

The group of torch 2.16 needs that before its ``abort``. That method first joins a watchdog thread, which may
be blocked in CUDA, and then frees the communicator even if another thread is polling it.
"""

import contextlib
import ctypes
import os
from typing import Any


def revoke(group: Any) -> None:
    """Call ``ncclCommRevoke`` for ``group``. It does nothing for the groups of earlier versions of torch."""
    if not (communicator := getattr(group, "comm_ptr", 0)):
        return
    for library in (None, "libnccl.so.2"):  # a preloaded library comes first for torch too
        with contextlib.suppress(OSError, AttributeError):
            ctypes.CDLL(library, os.RTLD_NOLOAD).ncclCommRevoke(ctypes.c_void_p(communicator), 0)
            return
