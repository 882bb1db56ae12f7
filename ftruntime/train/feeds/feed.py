"""The seam between trainer and data: a feed turns the ranges of a plan into the batches of one rank."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import torch.distributed as dist
from msgspec.structs import replace

from ftruntime.data import LedgerSampler, SampleId
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ledger import SampleRange
from ftruntime.protocol.plan import Plan

from .content import fingerprint


class Batch(NamedTuple):
    """What one forward pass gets.

    content:  collated, as the script sees it
    samples:  how many it has. 0: a filler, which keeps the rank's collectives in step and must not be trained
    epoch:    of its first sample, from 0
    damaged:  the samples that were skipped
    """

    content: Any
    samples: int
    epoch: int = 0
    damaged: tuple[int | SampleId, ...] = ()


class Share(NamedTuple):
    """The batch of ``replica`` has ``ranks`` parts, and this rank trains number ``part``."""

    replica: int
    part: int
    ranks: int


class FeedState:
    """Constants that give the ledger its meaning. Checkpoints keep them for jobs of another shape."""

    def __init__(self, *names: str) -> None:
        self.values = dict.fromkeys(names, 0)

    def state_dict(self) -> dict[str, Any]:
        return dict(self.values)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if state.keys() != self.values.keys():
            raise ConfigError("the checkpoint was trained on another kind of data: give the same kind")
        self.values = dict(state)


class Feed(ABC):
    """The data of one rank. Equal ranges give equal batches in every process, as often as asked.

    The order of calls is ``configure``, ``open``, ``batches`` for each attempt at a step, ``close``.

    batch:  samples in one microbatch of one rank; 0: the data does not say
    state:  belongs into the state of the job, and is loaded before ``configure``
    until:  nothing is read ahead for this step and later ones; 0: no limit
    """

    batch = 0
    state: FeedState | None = None
    until = 0

    def configure(self, config: JobConfig, ranks: int) -> JobConfig:
        """``config`` with what the data decides. ``ranks``: as in ``Share``. All ranks call it together."""
        unit = config.microbatch if config.microbatch > ranks else config.samples_per_step
        self.batch = self.batch or max(unit // ranks, 1)
        if config.samples_per_step % (self.batch * ranks):
            raise ConfigError(
                f"samples_per_step is {config.samples_per_step}, with batches of {self.batch} on {ranks} "
                f"data-parallel ranks: make it a multiple of {self.batch * ranks}"
            )
        return replace(config, microbatch=math.lcm(config.microbatch, self.batch * ranks))

    def open(self, config: JobConfig, share: Share, checkpoints: Path | None = None) -> None:
        """Start workers, and do whatever else the other replicas should not wait for."""
        self._share = share
        self._sampler = LedgerSampler.for_job(config, share.replica)

    @abstractmethod
    def batches(self, ranges: Sequence[SampleRange], plan: Plan | None) -> list[Batch]:
        """This rank's part of ``ranges``. All ranks of a whole replica get equally many batches.

        plan:  tells what to read ahead. None: the warm-up, whose batches are not trained
        Raises SampleError. The global random generators are left as they were.
        """

    def digest(self, ranges: Sequence[SampleRange]) -> int:
        """64 bits over all samples of ``ranges``, for audits; 0 where a rank knows only its own."""
        return 0

    @abstractmethod
    def close(self) -> None:
        """Stop workers and drop what was read ahead."""

    def _upcoming(self, plan: Plan | None) -> Iterator[SampleRange]:
        if plan is not None:
            steps = max(self.until - plan.base.step - 1, 0) if self.until else None
            for ranges in islice(self._sampler.upcoming(plan), steps):
                yield from ranges

    def _microbatches(self, ranges: Iterable[SampleRange]) -> Iterator[SampleId]:
        """The first sample of each of this rank's batches; the others follow it in its stream."""
        part, ranks = self._share.part, self._share.ranks
        for r in ranges:
            assert r.count % self.batch == 0, "a plan deals whole batches"
            for start in range(r.start + part * self.batch, r.start + r.count, self.batch * ranks):
                yield r.stream, start
            part = (part - r.count // self.batch) % ranks  # in a shrunk replica the turn goes on


def with_identity(config: JobConfig, identity: str) -> JobConfig:
    """Make ``identity``, which describes data and order, something all ranks of the job must share."""
    if config.ranks_per_replica > 1 and dist.is_initialized():
        identities = [identity] * dist.get_world_size()
        dist.all_gather_object(identities, identity)
        for rank, other in enumerate(identities):
            if other != identities[0]:
                raise ConfigError(
                    f"the data of rank 0 has {identities[0]}, that of rank {rank} has {other}: give every "
                    "rank all of the data, with the same seed; the trainer splits it"
                )
    return replace(config, initial_digest=fingerprint([config.initial_digest, identity]))
