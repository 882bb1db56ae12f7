"""Finds the line of the user's program that is running."""

import contextlib
import os
import sys
from functools import cache
from types import FrameType

import torch
from torch._C import _current_autograd_node

_HERE = os.path.dirname(__file__) + os.sep
_LIBRARY = (_HERE, os.path.dirname(torch.__file__) + os.sep, contextlib.__file__, "<frozen")
_places: dict[tuple[object, int], str] = {}


def program_place(start: FrameType | None = None) -> str:
    """Return ``file:line`` of the innermost frame outside torch, or else the running node of autograd.

    The search begins outside the frame ``start``, or else at the caller.
    """
    frame: FrameType | None = start.f_back if start else sys._getframe(1)
    while frame is not None:
        file = frame.f_globals.get("__file__")
        if file is None or _program_file(file):
            line = file, frame.f_lineno
            # Reading ``f_code`` calls every audit hook, so it is done once for each line of a file.
            if file is None or line not in _places:
                name = _program_file(frame.f_code.co_filename)
                _places[line] = name and f"{name}:{frame.f_lineno}"
            if place := _places[line]:
                return place
        frame = frame.f_back
    node = _current_autograd_node()
    return "a thread of torch" if node is None else f"{node.name()} of the backward pass"


@cache
def _program_file(file: object) -> str:
    path = str(file)  # ``runpy`` leaves a Path in ``__file__``
    if path.startswith(_LIBRARY):
        return ""
    return path.rpartition("site-packages" + os.sep)[2].removeprefix(os.getcwd() + os.sep)
