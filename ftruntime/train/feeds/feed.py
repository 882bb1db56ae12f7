"""The interface between Trainer and data: a feed turns a plan's sample ranges into one rank's batches."""

import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, islice
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch.distributed as dist
from msgspec.structs import replace

from ftruntime.data import SampleId
from ftruntime.data.sampler import batch_starts, upcoming
from ftruntime.protocol._job_seeds import JobSeeds
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ledger import Ledger, SampleRange
from ftruntime.protocol.plan import Plan
from ftruntime.train.model.replica_collectives import first_given, of_first_rank

from .content import fingerprint
from .ramp import Ramp

OF_SAMPLER: Final = "sampler: "  # begins the names of the constants that a job's earlier runs may lack


class Batch(NamedTuple):
    """The input of one forward pass.

    content:   the collated batch, as the script sees it
    samples:   the number of samples. 0 marks a dummy batch (*filler*), which must not be trained on and only
               keeps this rank's collectives matched with the other ranks'
    epoch:     the epoch of the first sample, counted from 0
    damaged:   the samples that were skipped because they could not be read
    repeated:  None, unless several steps train this batch. Then it is the batch's lowest sample number, which
               seeds those steps so that they draw the same random numbers
    numbers:   the samples that the reader of a map-style dataset was asked for when it made this batch
    """

    content: Any
    samples: int
    epoch: int = 0
    damaged: tuple[int | SampleId, ...] = ()
    repeated: int | None = None
    numbers: tuple[int, ...] = ()


class Share(NamedTuple):
    """Says which samples a rank trains on: the batch of ``replica`` is split into ``ranks`` parts, and this
    rank gets number ``part``."""

    replica: int
    part: int
    ranks: int


class FeedState:
    """The constants that map ledger positions to samples. They are saved in checkpoints, so that a job with
    other numbers of replicas or ranks can continue at the same sample."""

    holds_settings = False  # the script does not choose these, so a difference is no edit
    earlier: dict[str, int] | None = None  # what the job has noted of them, unless it is new
    begins_run = False  # whether the process begins a run, and so may add constants
    may_begin_anew = False  # whether it begins a branch, which leaves the position in other data behind
    needed: frozenset[str] = frozenset()  # a stopped job that lacks these constants begins a new run
    folder: Path | None = None  # where the job that the process continues has the files of its feed
    saved_ledger: Ledger = ()  # of that job's newest checkpoint

    def __init__(self, *names: str) -> None:
        self.values = dict.fromkeys(names, 0)
        self.counted: dict[str, int] = {}  # see ``Run.counted``; no part of the state, whose hash names a run

    def state_dict(self) -> dict[str, Any]:
        return dict(self.values)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if any(name not in state and not name.startswith(OF_SAMPLER) for name in self.values):
            raise ConfigError("the checkpoint was trained on another kind of data: give the same kind")
        self.values = dict(state)


class Feed(ABC):
    """Supplies the batches of one rank. The same sample ranges always give the same batches, in any process.

    The Trainer calls ``configure``, ``open``, then ``batches`` for each attempt at a step, and ``close``.

    batch:  samples in one microbatch of one rank; 0 if the data does not define it
    state:  the feed's constants, which are saved with the job's state and loaded before ``configure``
    until:  nothing is prefetched for this step or later ones; 0 means no limit
    maker:  the script's dataset, source or function that produces the samples
    part:   this rank's data-parallel index, which is set before ``configure``
    bucket: a prefix in an object store, for what hosts without a shared folder must know of each other

    ``seed_advice`` is a sentence for the error about data that differs between starts or replicas, or "".

    ``takes_fillers`` says whether the loop can be given filler batches (``Batch``). It is false if the loop
    usually reports one loss for several microbatches, from which it could not exclude a filler.
    """

    batch = 0
    state: FeedState | None = None
    until = 0
    maker: object = None
    takes_fillers = True
    seed_advice = ""
    part = 0
    bucket: Path | None = None
    has_other_order = False  # whether ``configure`` has found that the checkpoint had other samples

    def configure(self, config: JobConfig, ranks: int) -> JobConfig:
        """Return ``config`` with the settings that follow from the data, such as the microbatch size.
        ``ranks`` is the number of data-parallel ranks. All ranks of a replica must call it together."""
        return replace(config, microbatch=math.lcm(config.microbatch, self.batch * ranks))

    def begin_anew(self) -> None:  # noqa: B027
        """Forget the checkpoint's constants, so that ``configure`` can be called again as for a new job."""

    def skip_sample(self) -> None:  # noqa: B027
        """Note that the job accepts data that differs between processes. Call it before ``configure``."""

    def confirm_shares(self) -> None:  # noqa: B027
        """Find out whether the script's sampler splits the data by rank. All ranks must call it together."""

    def set_seeds(self, seeds: JobSeeds) -> None:  # noqa: B027
        """Take the job's seeds, unless the data has its own. Call it between ``sample`` and ``configure``."""

    def first_shape(self) -> tuple[int, ...]:
        """Return the shape of the first batch's largest array, if ``configure`` has read that batch."""
        return ()

    def open(self, config: JobConfig, share: Share, checkpoints: Path | None = None) -> None:
        """Start the workers and do other slow preparation, before other replicas depend on this one."""
        self._share = share
        self._job_config = config

    @abstractmethod
    def batches(self, ranges: Sequence[SampleRange], plan: Plan | None) -> list[Batch]:
        """Return this rank's batches for the samples in ``ranges``.

        All ranks of a replica that is not shrunk get equally many batches. ``plan`` determines what to
        prefetch; it is None in the warm-up, whose batches are not trained on. The global random generators
        are left unchanged. Raises SampleError if a sample cannot be read.
        """

    def fed(self, ranges: Sequence[SampleRange], batches: Sequence[Batch]) -> list[tuple[int, int, int]]:
        """Return the ledger's positions that this rank's ``batches`` of ``ranges`` use up, as (stream, start,
        count), for the journal. Positions without a sample, as after the data's end, count too."""
        return [(*first, self.batch) for first in islice(self._microbatches(ranges), len(batches))]

    def warm_up_ledger(self, origin: Ledger) -> Ledger:
        """Return the position of the warm-up's samples in a run that begins at ``origin``."""
        return origin

    def settings(self) -> dict[str, object]:
        """Return the data's settings that may change when a stopped job resumes, by name."""
        return {}

    def refresh(self) -> None:  # noqa: B027
        """Read the last batches anew, in place, if the loop's body has changed the dataset since."""

    def set_ramp(self, ramp: Ramp) -> None:
        """Give each step only as many microbatches as ``ramp`` sets for it. Call it before ``configure``."""
        raise ConfigError("a batch that ramps up needs a map-style dataset: give accumulation= one number")

    def is_trained(self, stream: int, index: int) -> bool:
        """Return whether this position of the ledger holds a sample. A batch that ramps up leaves gaps."""
        return True

    def digest(self, ranges: Sequence[SampleRange]) -> int:
        """Return a 64-bit hash of all samples in ``ranges`` for audits, or 0 if a rank can read only its own
        samples."""
        return 0

    def sample(self, position: int) -> dict[str, str]:
        """Return hashes of a few samples by name, to detect whether the dataset has changed. All ranks call
        it before ``configure``, and only the result at ``position`` 0 is used."""
        return {}

    def own_draws(self) -> str:
        """Return a hash of what the dataset draws from a generator of its own, or "". Call it after
        ``sample``."""
        return ""

    def reread(self, ranges: Sequence[SampleRange]) -> list[Batch]:
        """Return this rank's batches for samples that another replica trains."""
        return self.batches(ranges, None)

    def whole_step(self, ranges: Sequence[SampleRange]) -> list[Batch] | None:
        """Return this rank's part of all replicas' batches, in the step of a constant batch that has
        ``ranges``. It is None if they cannot be read at will."""
        return None

    def probe(self) -> dict[str, str]:
        """Return hashes of some samples for audits, by names that mean the same samples in every process.
        Samples that cannot be read are left out."""
        return {}

    @abstractmethod
    def close(self) -> None:
        """Stop workers and drop what was read ahead."""

    def _upcoming(self, plan: Plan | None) -> Iterator[SampleRange]:
        if plan is not None:
            steps = max(self.until - plan.base.step - 1, 0) if self.until else None
            for ranges in islice(upcoming(self._job_config, self._share.replica, plan), steps):
                yield from ranges

    def _microbatches(self, ranges: Iterable[SampleRange]) -> Iterator[SampleId]:
        """Yield the first sample of each of this rank's batches. The rest of a batch follows that sample in
        its stream."""
        return batch_starts(ranges, self.batch, self._share.part, self._share.ranks)


def runs_of(samples: Iterable[SampleId]) -> list[tuple[int, int, int]]:
    """Join consecutive ``samples`` into runs of (stream, start, count)."""
    runs: list[tuple[int, int, int]] = []
    for (stream, _), run in groupby(enumerate(samples), lambda at: (at[1][0], at[1][1] - at[0])):
        indices = [index for _, (_, index) in run]
        runs.append((stream, indices[0], len(indices)))
    return runs


def with_identity(config: JobConfig, identity: str, remedy: str = "") -> JobConfig:
    """Add ``identity``, a description of the data and its order, to the digest that all replicas must share.
    Raises ConfigError if the ranks of this replica have different identities, with ``remedy`` added."""
    if config.ranks_per_replica > 1 and dist.is_initialized():
        first = of_first_rank(identity)
        if (other := first_given("" if identity == first else identity)) is not None:
            raise ConfigError(
                f"the data of rank 0 has {first}, that of rank {other.first} has {other.value}: give every "
                "rank all of the data, with the same seed; the trainer splits it" + (remedy and f"; {remedy}")
            )
    return replace(config, initial_digest=fingerprint([config.initial_digest, identity]))
