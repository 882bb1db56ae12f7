"""Reads the local variables of a frame."""

from __future__ import annotations

import ctypes
import inspect
import sys
from types import FrameType
from typing import Any


def variables_of(frame: FrameType) -> dict[str, Any]:
    """Return the local variables of ``frame``, and leave nothing behind that would outlast their ``del``."""
    names = frame.f_locals
    found = dict(names)
    # Before Python 3.13 the frame keeps ``names`` as a copy. That is also what locals() returns, so it must
    # stay if anybody but the frame, this variable and the call below holds it.
    is_copy = sys.version_info < (3, 13) and frame.f_code.co_flags & inspect.CO_OPTIMIZED
    if is_copy and sys.getrefcount(names) <= 3:
        code = frame.f_code
        for name in (*code.co_varnames, *code.co_cellvars, *code.co_freevars):
            names.pop(name, None)  # others, which ``exec`` has added, exist nowhere else
        # This writes nothing back. It marks the copy as unused, or any trace function would fill it again.
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), 0)
    return found
