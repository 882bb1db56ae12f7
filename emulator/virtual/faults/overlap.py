"""Tracks faults that act on one target at the same time, so that the end of one leaves the others on."""

import math


class Overlap:
    """The factors of the faults of one kind that are in effect, by target."""

    def __init__(self) -> None:
        self._factors: dict[object, list[float]] = {}

    def begin(self, target: object, factor: float = 1.0) -> float:
        """Add a fault's ``factor`` for ``target``, and return the product of those in effect."""
        factors = self._factors.setdefault(target, [])
        factors.append(factor)
        return math.prod(factors, start=1.0)

    def end(self, target: object, factor: float = 1.0) -> float:
        """Remove a fault's ``factor``. Return the product of the remaining factors (exactly 1 if none)."""
        factors = self._factors[target]
        factors.remove(factor)
        if not factors:
            del self._factors[target]
        return math.prod(factors, start=1.0)

    def affects(self, target: object) -> bool:
        return target in self._factors
