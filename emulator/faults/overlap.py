"""Tracks faults that act on one target at the same time, so that the end of one leaves the others on."""

from __future__ import annotations

import math


class Overlap:
    """The factors of the faults of one kind that are in effect, by target."""

    def __init__(self) -> None:
        self._factors: dict[object, list[float]] = {}

    def begin(self, target: object, factor: float = 1.0) -> float:
        """Returns the product of the factors now in effect."""
        factors = self._factors.setdefault(target, [])
        factors.append(factor)
        return math.prod(factors, start=1.0)

    def end(self, target: object, factor: float = 1.0) -> float:
        """Returns the product of the remaining factors: exactly 1 after the last, unlike a division."""
        factors = self._factors[target]
        factors.remove(factor)
        if not factors:
            del self._factors[target]
        return math.prod(factors, start=1.0)

    def affects(self, target: object) -> bool:
        return target in self._factors
