"""Makes sure that a Ctrl-C is not lost.

Python raises KeyboardInterrupt wherever the program happens to be. Inside a callback of the garbage
collector, such as the one that Hypothesis installs, the exception is only printed and then ignored.
"""

import signal
from collections.abc import Iterable, Iterator
from types import FrameType
from typing import NoReturn


def heeding[Thing](things: Iterable[Thing]) -> Iterator[Thing]:
    """Yield ``things``. Ctrl-C raises KeyboardInterrupt at once and, in case that is swallowed, again before
    the next item."""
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
