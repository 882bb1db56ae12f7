"""GPU faults: errors, exhausted memory, stragglers and silent data corruption."""

from typing import Literal

from ..shape import Rank
from .base import AtRankOrHost, Fault


class UncorrectableEcc(Fault, frozen=True, kw_only=True, tag="uncorrectable_ecc"):
    """The next kernel fails with a memory error. The CUDA context is lost, so the process ends (the error
    class "local fatal" of design 3.4)."""

    rank: Rank


class GpuLost(AtRankOrHost, frozen=True, kw_only=True, tag="gpu_lost"):
    """GPUs fall off the bus. The error is fatal to their processes, which end at once."""


class GpuBroken(AtRankOrHost, frozen=True, kw_only=True, tag="gpu_broken"):
    """GPUs fail until repaired. Their processes die; the replica takes a spare host, waits or shrinks.

    gpus: the numbers of the broken GPUs within the replica; by default, the target's GPUs. Give them when a
        few emulated ranks stand for a larger replica
    """

    duration: float
    gpus: tuple[int, ...] = ()


class GpuRepaired(Fault, frozen=True, kw_only=True, tag="gpu_repaired"):
    """The target's broken GPUs work again. Hosts that spares have replaced are not affected."""

    replica: int


class OutOfMemory(Fault, frozen=True, kw_only=True, tag="out_of_memory"):
    """The next device allocation fails. The error is fatal to the rank's process."""

    rank: Rank


class Slow(AtRankOrHost, frozen=True, kw_only=True, tag="slow"):
    """Compute or link is ``factor`` times slower.

    period: if set, the target is slow only during the first half of every ``period`` seconds
    """

    ONE_OF = ("rank", "host", "replica")

    replica: int | None = None
    part: Literal["compute", "link"] = "compute"
    factor: float
    period: float | None = None
    duration: float


class CorruptGradient(Fault, frozen=True, kw_only=True, tag="corrupt_gradient"):
    """Bits of a gradient flip before FTAR sums it.

    It hits the next backward pass, once. No error is raised: only the checker, which knows what the
    devices should have computed, can see it.

    probability: the GPU stays faulty until its process ends, and each backward pass is hit with this chance
    bits: how many bits flip
    """

    rank: Rank
    probability: float | None = None
    bits: int = 1


class NanGradient(Fault, frozen=True, kw_only=True, tag="nan_gradient"):
    """One backward pass gives NaN, and the emulated process ends. If the job sets ``not_finite`` to
    ``exclude``, the step is instead retried without that replica, as with ``inf_gradient``."""

    rank: Rank


class InfGradient(Fault, frozen=True, kw_only=True, tag="inf_gradient"):
    """The next backward pass of the rank overflows, once. The summed gradient is then infinite at all
    replicas. The scalars sent with the votes show this, and every replica skips the update. (In fidelity
    ``fingerprint`` gradients are digests, so a special digest is summed instead.)"""

    rank: Rank


class CorruptParameter(Fault, frozen=True, kw_only=True, tag="corrupt_parameter"):
    """Bits of the parameters flip. The rank's state then differs from that of other replicas with the
    same lineage, until the rank installs another state (``docs/guarantees.md``, 4).

    bits: how many bits flip
    """

    rank: Rank
    bits: int = 1


class CorruptOptimizer(Fault, frozen=True, kw_only=True, tag="corrupt_optimizer"):
    """Bits of the optimizer state flip. Parameters differ from the next update on.

    bits: how many bits flip
    """

    rank: Rank
    bits: int = 1
