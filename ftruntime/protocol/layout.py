"""Maps the chunks of one ring member to byte ranges of the gradient buckets (``geometry.py``)."""

from functools import lru_cache
from typing import NamedTuple

from .geometry import Geometry


class Spot(NamedTuple):
    """Bytes [start, end) of ``bucket``; ``step`` is the ring step of the chunk."""

    bucket: int
    start: int
    end: int
    step: int


class Layout(NamedTuple):
    """Lists the byte range of each chunk that a ring member sends, receives, and has fully summed."""

    sent: list[Spot]
    received: list[Spot]
    finished: list[Spot]


@lru_cache(maxsize=64)
def layout(geometry: Geometry, index: int) -> Layout:
    """Return the byte ranges of the chunks of ring member ``index``, cached by ``geometry``'s identity."""
    sent, received, finished = [], [], []
    for number in range(geometry.total):
        bucket, _, step, chunk = geometry.locate(number)
        out = geometry.byte_range(bucket, geometry.sent_partition(index, step), chunk)
        into = geometry.byte_range(bucket, geometry.received_partition(index, step), chunk)
        sent.append(Spot(bucket, *out, step))
        received.append(Spot(bucket, *into, step))
    for number in range(geometry.finished_total):
        bucket, _, step, chunk = geometry.locate_finished(number)
        into = geometry.byte_range(bucket, geometry.received_partition(index, step), chunk)
        finished.append(Spot(bucket, *into, step))
    return Layout(sent, received, finished)
