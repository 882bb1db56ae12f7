"""Moves the chunks of a ring all-reduce between devices in one process, in place of a network."""

from collections.abc import Sequence
from typing import Any

from ftruntime.protocol.geometry import Geometry

from .interface import Exchange, HeldRound


def run_ring(exchanges: Sequence[Exchange], geometry: Geometry) -> dict[tuple[int, int], Any]:
    """Run a whole ring all-reduce, which leaves the sums in each member's buffer. Return the chunks that were
    sent, by (member, number)."""
    members = geometry.members
    chunks: dict[tuple[int, int], Any] = {}
    sent: dict[tuple[int, int], Any] = {}
    for number in range(geometry.total):
        place = geometry.locate(number)
        if place.step == 0:
            for index, exchange in enumerate(exchanges):
                chunks[index, number] = exchange.produce(number)
        onward = number + geometry.pieces[place.piece].per_step
        for index in range(members):
            sent[index, number] = chunks[index, number]
        for index, exchange in enumerate(exchanges):
            passed = exchange.take(number, chunks.pop(((index - 1) % members, number)))
            if place.step < geometry.steps - 1:
                chunks[index, onward] = passed
    assert not chunks
    return sent


def run_tap(exchange: Exchange, held: HeldRound, geometry: Geometry) -> None:
    """Copy all summed gradient chunks from a ring member's ``exchange`` to a catcher's buffer, ``held``."""
    for index in range(geometry.finished_total):
        held.store(index, exchange.finished(index))
