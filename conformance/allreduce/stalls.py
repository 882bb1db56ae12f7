"""Stalls a member of an all-reduce at one line of its back end, as a descheduled thread would be."""

import sysconfig
import time
from pathlib import Path
from types import FrameType
from typing import Final

import numpy
import torch

Place = tuple[str, int]  # a file and a line
STALL_S: Final = 0.005  # in which the other members do all that they can without this one
STALLS: Final = 3  # in one round, so that later chunks and buckets are hit too
_STANDARD_LIBRARY: Final = sysconfig.get_path("stdlib")
_OTHERS: Final = tuple(f"{Path(file).parent}/" for file in (__file__, torch.__file__, numpy.__file__))


class Stalls:
    """A profile function that notes the ``places`` of a back end's calls and returns, or sleeps at one."""

    def __init__(self, place: Place | None = None) -> None:
        self.places: dict[Place, None] = {}
        self._place = place
        self._left = STALLS

    def __call__(self, frame: FrameType, event: str, argument: object) -> None:
        place = (file := frame.f_code.co_filename, frame.f_lineno)
        if place == self._place and self._left:
            self._left -= 1
            time.sleep(STALL_S)
        elif self._place is None and not file.startswith((*_OTHERS, "<")):
            if "-packages/" in file or not file.startswith(_STANDARD_LIBRARY):
                self.places[place] = None
