"""How long a mock GPU computes: a model of time, and streams that run their work in order."""

import math
from functools import lru_cache
from typing import NamedTuple

from ftruntime.protocol.ids import Replica, Step

from ..engine.hashing import GOLDEN, MASK, ODD, mix
from .hardware import ComputeConfig


class ComputeModel:
    """Computes when gradients are ready. All ranks of a replica get the same times, and so share events."""

    def __init__(self, config: ComputeConfig, buckets: int, seed: int) -> None:
        self.config, self.buckets, self._seed = config, buckets, seed
        self.ready = lru_cache(maxsize=1024)(self._ready)

    def _ready(self, replica: Replica, step: Step, start: float, slow: float) -> tuple[float, ...]:
        """Return when each bucket of a step that begins at ``start`` is ready, on a device that takes
        ``slow`` times as long as usual. The buckets are spread evenly over the backward pass."""
        draw = mix(mix(self._seed * GOLDEN + replica) + step * ODD) / (MASK + 1)
        factor = slow * (1.0 + self.config.jitter * (2.0 * draw - 1.0))
        forward, backward = self.config.forward_s * factor, self.config.backward_s * factor
        return tuple(
            start + forward + backward * (bucket + 1) / self.buckets for bucket in range(self.buckets)
        )


class Slowdown(NamedTuple):
    """From the time ``begin`` until ``end``, a device is ``factor`` times slower."""

    begin: float
    end: float
    factor: float


def done_at(start: float, seconds: float, slowdowns: tuple[Slowdown, ...]) -> float:
    """Return when work that usually takes ``seconds`` is done. A slowdown stretches only the part of the work
    that it overlaps, or one of ten seconds could hold up a job for many times the length of its step."""
    while slowdowns:
        factor = math.prod(one.factor for one in slowdowns if one.begin <= start < one.end)
        edges = (time for one in slowdowns for time in (one.begin, one.end) if time > start)
        change = min(edges, default=math.inf)
        if start + seconds * factor <= change:
            return start + seconds * factor
        start, seconds = change, seconds - (change - start) / factor
    return start + seconds


class Stream:
    """Models the timing of a GPU stream: each queued operation starts once the previous one has ended.

    free: the time at which all queued work is done, and at which an event recorded now would complete
    """

    __slots__ = ("free",)

    def __init__(self) -> None:
        self.free = 0.0

    def enqueue(self, now: float, seconds: float, slowdowns: tuple[Slowdown, ...] = ()) -> float:
        """Queue work that takes ``seconds``, and return when it is done."""
        free = self.free
        self.free = done = done_at(now if now > free else free, seconds, slowdowns)
        return done

    def wait(self, event: float) -> None:
        """Hold back all later work until the time ``event``, which is another stream's ``free``."""
        if event > self.free:
            self.free = event
