"""Finds the line of the user's program that is running."""

from __future__ import annotations

import contextlib
import os
import sys
from functools import cache
from types import FrameType

import torch

_HERE = os.path.dirname(__file__) + os.sep
_LIBRARY = (_HERE, os.path.dirname(torch.__file__) + os.sep, contextlib.__file__, "<frozen")


def program_place() -> str:
    """Return ``file:line`` of the innermost frame outside torch, or else the running node of autograd."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        # Reading ``f_code`` calls every audit hook, so the module's file rules a frame out first.
        if _program_file(frame.f_globals.get("__file__")) and (
            name := _program_file(frame.f_code.co_filename)
        ):
            return f"{name}:{frame.f_lineno}"
        frame = frame.f_back
    node = torch._C._current_autograd_node()
    return "a thread of torch" if node is None else f"{node.name()} of the backward pass"


@cache
def _program_file(path: str | None) -> str:
    if path is None:
        return "generated code"
    if path.startswith(_LIBRARY):
        return ""
    return path.rpartition("site-packages" + os.sep)[2].removeprefix(os.getcwd() + os.sep)
