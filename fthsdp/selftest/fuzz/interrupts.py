"""Ctrl-C that cannot get lost.

Python raises KeyboardInterrupt wherever the program happens to be. In a callback of the garbage collector,
and hypothesis has one, it is printed as ignored and forgotten."""

from __future__ import annotations

import signal
from collections.abc import Iterable, Iterator
from types import FrameType
from typing import NoReturn, TypeVar

_Thing = TypeVar("_Thing")


def heeding(things: Iterable[_Thing]) -> Iterator[_Thing]:
    """``things``, until Ctrl-C: then KeyboardInterrupt is raised at once, or before the next one at the
    latest."""
    asked = False

    def ask(number: int, frame: FrameType | None) -> NoReturn:
        nonlocal asked
        asked = True
        raise KeyboardInterrupt

    before = signal.signal(signal.SIGINT, ask)
    try:
        for thing in things:
            if asked:
                raise KeyboardInterrupt
            yield thing
    finally:
        signal.signal(signal.SIGINT, before)
