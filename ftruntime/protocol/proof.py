"""Defines what a replica publishes about its computations, and when two of them agree (design 3.13).

Equal programs give equal gradients for equal samples on an equal state, apart from rounding. A *sketch* is a
short linear image of a gradient, so the distance of two sketches estimates that of the gradients.
"""

from __future__ import annotations

import math
from typing import Final

import msgspec

from .ids import Lineage, Step
from .ledger import SampleRange

UNKNOWN: Final = -1.0  # a noise that was not measured
FARTHEST: Final = 2.0  # the distance of opposite gradients
# The tolerated distances, for float32 and for a computation with fewer bits.
SAME_ORDER: Final = (1e-4, 1e-2)  # if both add up in the same order
OTHER_ORDER: Final = (2e-3, 1e-1)  # if not; a script whose own noise is above this does not repeat itself
NOISE_MARGIN: Final = 4  # two honest replicas are at most this many times the noise apart
NOISE_GROWTH: Final = 10  # how much the noise may grow as gradients shrink; more is a fault of the host


class Result(msgspec.Struct, frozen=True, array_like=True):
    """What a replica has computed for ``ranges`` on the state ``lineage`` of ``step``.

    whole:   whether ``ranges`` were all samples of its attempt, and not only the first microbatch
    loss:    the mean loss, for messages, if the loop reports a finite one
    sketch:  empty if the gradient is not finite
    coarse:  whether it has computed with fewer bits than float32 has. A witness does not look
    state:   a checksum of sampled elements of the state, if that was asked for
    """

    step: Step
    lineage: Lineage
    ranges: tuple[SampleRange, ...]
    whole: bool
    loss: float | None
    sketch: tuple[float, ...]
    coarse: bool = False
    state: int | None = None


class Proof(msgspec.Struct, frozen=True, array_like=True):
    """A replica's part in the admission of lives, as its record shows it.

    admitted:  whether this life may contribute
    result:    its newest result that others may compare with theirs
    noise:     the distance between two computations of one result by this script, or ``UNKNOWN``
    coarse:    whether that was measured with fewer bits than float32 has
    doubts:    whether it was edited or has disagreed once, and so asks for the results of whole steps
    """

    admitted: bool = False
    result: Result | None = None
    noise: float = UNKNOWN
    coarse: bool = False
    doubts: bool = False


def distance(one: Result, other: Result) -> float:
    """Return the distance of two gradients as a share of the longer one."""
    if not (one.sketch and other.sketch):
        return FARTHEST if one.sketch or other.sketch else 0.0
    longer = max(math.hypot(*one.sketch), math.hypot(*other.sketch))
    return math.dist(one.sketch, other.sketch) / longer if longer else 0.0


def noise_of(first: Result, second: Result) -> float:
    """Return the noise that two computations of one result show. Gradients of zeros show nothing."""
    return distance(first, second) if any(first.sketch) or any(second.sketch) else UNKNOWN


def is_erratic(noise: float, coarse: bool) -> bool:
    """Return whether a script with ``noise`` disagrees with itself by more than rounding explains."""
    return noise > OTHER_ORDER[coarse]


def joint_noise(of_job: float, own: float) -> float:
    """Return the noise to allow for. A host that computes at random must not excuse itself by that (!)."""
    if of_job == UNKNOWN:
        return max(own, 0.0)
    return max(of_job, min(own, NOISE_GROWTH * of_job))


def tolerance(noise: float, coarse: bool, same_order: bool) -> float:
    """Return the largest distance of two honest replicas."""
    floors = SAME_ORDER if same_order and not noise else OTHER_ORDER
    return floors[coarse] + NOISE_MARGIN * noise
