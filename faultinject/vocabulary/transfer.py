"""Faults of data on its way or at rest: chunks of FTAR, ranges of a fetch, checkpoints, samples."""

from typing import Literal

from ..shape import Rank
from .base import AtRankOrHost, AtRankOrReplica, Fault

Damage = Literal["torn", "truncated", "missing"]


class CorruptChunk(Fault, frozen=True, kw_only=True, tag="corrupt_chunk"):
    """One bit flips in the next ``count`` FTAR chunks sent. Their checksums fail, so they are never consumed:
    the receiver's connection counts as broken (transient)."""

    rank: Rank
    count: int = 1


class CorruptRange(Fault, frozen=True, kw_only=True, tag="corrupt_range"):
    """One bit flips in the next ``count`` pieces of state that a source replica sends. Their checksums fail,
    and the catcher requests them again, from another donor if there is one."""

    rank: Rank
    count: int = 1


class DonorLost(Fault, frozen=True, kw_only=True, tag="donor_lost"):
    """The next source replica that this rank asks dies."""

    rank: Rank


class DonorSlow(AtRankOrReplica, frozen=True, kw_only=True, tag="donor_slow"):
    """Serving the state takes ``factor`` times as long."""

    factor: float
    duration: float


class CheckpointDamaged(Fault, frozen=True, kw_only=True, tag="checkpoint_damaged"):
    """A shard of the newest checkpoint is ``torn``, ``truncated`` or ``missing``. A torn shard fails its
    checksum. If there is no checkpoint yet, the next one is damaged."""

    position: int
    damage: Damage = "torn"


class DiskFull(AtRankOrHost, frozen=True, kw_only=True, tag="disk_full"):
    """Checkpoints cannot be written. They are never recorded in the head."""

    duration: float


class LoaderStuck(AtRankOrReplica, frozen=True, kw_only=True, tag="loader_stuck"):
    """The data loader blocks. A step that begins within ``duration`` waits."""

    duration: float


class LoaderSlow(AtRankOrReplica, frozen=True, kw_only=True, tag="loader_slow"):
    """Each step waits ``seconds`` for its samples."""

    seconds: float
    duration: float


class LoaderKilled(Fault, frozen=True, kw_only=True, tag="loader_killed"):
    """Prefetched samples are lost; reading them again takes ``seconds``."""

    rank: Rank
    seconds: float
