"""Defines the gradient fingerprints that replicas publish, and measures how far two differ (design 3.13).

Equal programs give equal gradients for equal samples and state, apart from rounding. A fingerprint, or
*sketch*, is a short linear projection of a gradient, so the distance between two sketches estimates that
between the gradients. It has a *part* for each tensor, or for a few in a large model, and parts are compared
separately. A part's *noise* is the distance between two computations of it by the same process.
"""

import math
import struct
from collections.abc import Iterable, Sequence
from itertools import zip_longest
from typing import Final, NamedTuple, TypeAlias

import msgspec

from .ids import Lineage, Step
from .ledger import SampleRange

# For each part, the distance between two computations of one result by one process; empty if unknown.
Noise: TypeAlias = tuple[float, ...]
FARTHEST: Final = 2.0  # the distance of opposite gradients
NOISE_MARGIN: Final = 4  # two honest replicas are at most this many times the noise apart
NOISE_GROWTH: Final = 2.5  # how much the noise may grow as gradients shrink; more is a fault of the host


class Floors(NamedTuple):
    """Holds the tolerances for comparing two replicas' gradients: the relative distances that rounding alone
    may cause in a tensor (benchmarks/training/rounding.md).

    same_order:   applies if both replicas add up in the same order
    other_order:  applies if they do not. A script whose own noise is above this is not reproducible
    one_tensor:   applies if different kernels may also flip a choice, such as a token's expert. The whole
                  gradient must then stay within ``other_order``
    """

    same_order: float
    other_order: float
    one_tensor: float


FLOAT32: Final = Floors(1e-4, 2e-3, 2e-3)
FEWER_BITS: Final = Floors(1e-2, 1e-1, 5e-1)


class Result(msgspec.Struct, frozen=True, array_like=True):
    """Holds a fingerprint of a replica's gradients for the samples ``ranges`` on the state ``lineage``.

    whole:   whether ``ranges`` are all of the replica's samples in the step, not only its first microbatch
    loss:    the mean loss, for messages, if the loop reports a finite one
    sketch:  a short linear projection of the gradient, or empty if the gradient is not finite
    coarse:  whether the replica computed at a lower precision than float32; only test passes check this
    state:   a checksum of sampled elements of the state, if that was asked for
    tuned:   whether the process may have chosen its kernels by timing them
    """

    step: Step
    lineage: Lineage
    ranges: tuple[SampleRange, ...]
    whole: bool
    loss: float | None
    sketch: tuple[bytes, ...]
    coarse: bool = False
    state: int | None = None
    tuned: bool = False


class Standard(msgspec.Struct, frozen=True, array_like=True):
    """Describes how reproducible a script's gradients are. ``noise`` is the relative distance between two
    computations by one process, for each group of tensors.

    coarse:     whether ``noise`` was measured with fewer bits than float32 has
    confirmed:  whether two replicas have agreed, so that results do not depend on the replica
    varies:     whether replicas with identical scripts have disagreed, and no majority showed a faulty one
    """

    noise: Noise = ()
    coarse: bool = False
    confirmed: bool = False
    varies: bool = False

    @property
    def is_settled(self) -> bool:
        """Whether it is known yet if different replicas compute equal gradients for equal samples."""
        return self.confirmed or self.is_erratic

    @property
    def is_steady(self) -> bool:
        """Whether repeated computations of the gradient differ by no more than rounding, in every tensor."""
        return max(self.noise, default=0.0) <= floors(self.coarse).other_order

    @property
    def is_erratic(self) -> bool:
        """Whether the script's results differ between runs or replicas by more than rounding explains."""
        return self.varies or usual(self.noise) > floors(self.coarse).other_order


class Proof(msgspec.Struct, frozen=True, array_like=True):
    """Holds a replica's status in the admission test, which checks that a newly started replica computes the
    same gradients as the others. It is published in the replica's record.

    admitted:  whether the replica has passed the test, and so may train
    result:    a fingerprint of its latest gradients, for other replicas to compare with their own
    standard:  how much gradients vary between repeats: its own measurement, or the job's once admitted
    doubts:    whether its script was edited or it has disagreed once, so that it must compare whole steps
    """

    admitted: bool = False
    result: Result | None = None
    standard: Standard = Standard()
    doubts: bool = False


class Apart(NamedTuple):
    """Holds the distance between two gradients, relative to the larger norm: for the ``whole`` gradient, and
    for each of its ``parts``."""

    whole: float
    parts: tuple[float, ...]


def packed_sketch(parts: Iterable[Sequence[float]]) -> tuple[bytes, ...]:
    return tuple(struct.pack(f"<{len(sums)}f", *sums) for sums in parts)


def apart(one: Result, other: Result) -> Apart:
    """Estimate the relative distance of two gradients from their fingerprints, overall and per tensor group.

    A group's distance is divided by its norm, or by the median norm if larger. Some gradients, such as that
    of a bias before a normalisation, are pure rounding error and differ fully between correct replicas.
    """
    if [len(part) for part in one.sketch] != [len(part) for part in other.sketch]:
        return Apart(FARTHEST, (FARTHEST,))
    pairs = [(_sums(mine), _sums(theirs)) for mine, theirs in zip(one.sketch, other.sketch, strict=True)]
    distances = [math.dist(*pair) for pair in pairs]
    lengths = [max(math.hypot(*mine), math.hypot(*theirs)) for mine, theirs in pairs]
    least = usual(lengths)
    if not least:
        return Apart(0.0, ())
    shares = (distance / max(length, least) for distance, length in zip(distances, lengths, strict=True))
    return Apart(math.hypot(*distances) / math.hypot(*lengths), tuple(shares))


def _sums(part: bytes) -> tuple[float, ...]:
    return struct.unpack(f"<{len(part) // 4}f", part)


def usual(values: Iterable[float]) -> float:
    """Return the median of the nonzero ``values``. Zeros come from tensors without a gradient."""
    found = sorted(value for value in values if value)
    return found[len(found) // 2] if found else 0.0


def floors(coarse: bool) -> Floors:
    return FEWER_BITS if coarse else FLOAT32


def joint_noise(of_job: Noise, own: Noise) -> Noise:
    """Return, for each part of a gradient, the larger of the job's and the replica's ``own`` run-to-run
    noise. It is capped at ``NOISE_GROWTH`` times the job's, so that a host that computes random results
    cannot widen its own tolerance (!)."""
    if not of_job:
        return own
    pairs = zip_longest(_evened(of_job), own, fillvalue=0.0)
    return tuple(max(known, min(measured, NOISE_GROWTH * known)) for known, measured in pairs)


def farthest_excess(distances: Sequence[float], floor: float, noise: Noise) -> int | None:
    """Return the index of the largest of ``distances`` that exceeds its tolerance, or None. The tolerance is
    ``floor`` plus a multiple of that entry's run-to-run ``noise``."""
    pairs = enumerate(zip_longest(distances, _evened(noise), fillvalue=0.0))
    unexplained = [part for part, (distance, own) in pairs if distance > floor + NOISE_MARGIN * own]
    return max(unexplained, key=lambda part: distances[part], default=None)


def _evened(noise: Noise) -> Noise:
    """Raise each run-to-run ``noise`` value to at least the median, as a measurement may be low by chance."""
    least = usual(noise)
    return tuple(max(part, least) for part in noise)
