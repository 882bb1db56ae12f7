"""The feed for map-style datasets. All epochs form one sequence of samples, which is striped over the job's
data streams."""

import copy
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import InitVar, dataclass, field
from functools import partial
from itertools import chain, groupby
from pathlib import Path
from typing import Any

from msgspec.structs import replace
from torch.utils.data import ConcatDataset, DataLoader, Subset, TensorDataset, get_worker_info

from ftruntime.data.order import Striping, random_bits
from ftruntime.observe import say
from ftruntime.protocol._job_seeds import JobSeeds
from ftruntime.protocol.config import JobConfig, Origin
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ledger import Ledger, SampleRange, exhausted
from ftruntime.protocol.plan import Plan
from ftruntime.train.model.replica_collectives import of_first_rank

from ._dataset_changes import confirm_own_epoch
from ._epoch_files import EpochFiles
from ._epoch_marks import EpochMarks
from ._pass_order import PassOrder
from ._sampler_shares import REMEDY, confirmed
from ._sampler_values import SamplerValues, has_values
from ._shared_memory import no_shared_writes, writes_to_copies
from ._whole_batches import DIGEST, KEYS, WholeBatches
from .agreement import Agreement
from .content import fingerprint, objects_near, own_draws, reseed, sampled, seeded
from .custom_sampler import DatasetEpoch, Excerpt, ReplayedOrder
from .damage import Damage, DamageLimit, SampleError, read_or_damage
from .feed import OF_SAMPLER, Batch, Feed, FeedState, Share, runs_of, with_identity
from .mixture import HISTORY, Mixture, continue_mixture
from .prefetch import Prefetcher
from .ramp import Ramp
from .repeated import sample_in, slots_for
from .samplers import (
    Order,
    _generator_of,
    _shares_of,
    known_order,
    order_of,
    sampler_of,
    seed_advice,
    whole_batches_of,
)

Numbers = tuple[int, ...]  # the samples of one batch, by their places in the job's sequence
_PROBES = 8
_AUDITED = 1024  # items of a dataset that an audit reads
_BATCH_ATTEMPTS = 4
_QUICK_COUNT_S = 1.0
_TRIED_EPOCHS = 2  # of a new job, since the first may leave the dataset as it is
_SAMPLED = 64  # items of a dataset that identify it
_GOLDEN = (5**0.5 - 1) / 2  # its first multiples are spread evenly, however few are taken
_NEAR_STEPS = 4  # by which a replica's place in a custom sampler may move, on top of an epoch, without a seek
_FILLER_SAMPLES = 1024  # of a custom sampler that are tried for a filler, on top of a batch
_EARLY_WARM_UP = OF_SAMPLER + "early warm-up"
_FOLLOWED = OF_SAMPLER + "followed"  # in jobs that take a sampler's new weights or indices
_START_ANEW = "load only its weights, and start a new job"


@dataclass(frozen=True)
class _Request:
    """Asks for the batch of the samples ``numbers``. Those of a custom sampler come with their indices, and
    so do all once the script has made ``changes`` to its sampler."""

    numbers: Numbers
    excerpt: Excerpt | None = field(default=None, compare=False)
    changes: int = 0


class IndexedFeed(Feed):
    """Reads a map-style dataset by index. It takes the dataset, order, collate function and worker settings
    from ``loader``, but never iterates over that loader. Each batch is trained in ``repeats`` steps."""

    state: FeedState
    repeats = 1
    has_one_reader = True  # for the ``Seeker``: one listing of a custom sampler serves all streams
    reuses_count = False  # whether an earlier start has counted the epochs
    _values: SamplerValues | None = None
    _changes = 0  # of those values
    _confirms_changes = False  # of the dataset
    _follow: Callable[[], None] | None = None  # while the step's batches may depend on them
    _may_differ = False  # between replicas, so that no samples are compared
    _accepts_any = False  # whether the script has said so, or draws its data without a seed
    _is_repeatable = True  # whether the global generators decide all that a sample draws

    def __init__(self, loader: DataLoader[Any], batch: int, epochs: int | None, max_damaged: int) -> None:
        self._loader = loader
        self.maker = loader.dataset
        self.seed_advice = seed_advice(loader)
        self._limit = DamageLimit(max_damaged)
        self._shares = _shares_of(loader)
        self._order = order_of(loader, shares=self._shares)
        self._seed = self._order.seed  # of what the dataset and the collator draw
        self.batch = batch = 1 if self._order.of_batches else batch
        self.epoch_size = self._order.size
        self._ramp: Ramp | None = None
        self._epochs = epochs or 0
        self._total = self._last_epoch = 0  # no end
        if not self._order.size:
            raise ConfigError(f"the data ({type(loader.dataset).__name__}) has no samples: give at least one")
        self.state = FeedState("block", "order", "total")
        if self._shares is not None and isinstance(self._order, ReplayedOrder) and self._order.whole:
            # If drop_last leaves no whole batch, a stored job can go on only with batches that span epochs.
            self.state.needed = frozenset(KEYS if self._order.places else ())
        self._prefetcher: Prefetcher | None = None
        self._whole_steps: Prefetcher | None = None
        self._span: tuple[int, int] | None = None  # the samples that were last needed
        self._epoch: int | None = None  # of the last step
        self._newest_epoch = 0
        self._files = EpochFiles()
        self._attributes = ""  # of the dataset, when the workers started
        self._read_again: Callable[[], None] | None = None  # in the first step of an epoch

    @property
    def batch_sizes(self) -> list[int]:
        """The sizes of a custom batch sampler's batches in the first epoch, or [] without such a sampler."""
        return self._order.batch_sizes if isinstance(self._order, ReplayedOrder) else []

    def check_order(self) -> None:
        """Raise ConfigError if the loader cannot give the job's samples, alike in every process."""
        if isinstance(self._order, ReplayedOrder):
            self._order.check_repeats()
        else:
            self._find_end()

    def confirm_changes(self, begins_job: bool, has_peers: bool = False) -> None:
        """Raise ConfigError, now or in a later epoch, if ``set_epoch`` or a listing changes the dataset in a
        way that another process could not repeat. Call it after ``set_seeds``."""
        dataset, has_workers = self._loader.dataset, self._loader.num_workers > 0
        self._confirms_changes = True
        if self._sets_epochs and (has_workers or has_peers):
            self._files.guard(dataset, begins_job)
        if isinstance(self._order, ReplayedOrder):
            tried_epochs = min(self._epochs or _TRIED_EPOCHS, _TRIED_EPOCHS) * begins_job
            self._order.dataset_epoch.files = self._files
            self._order.confirm_changes(tried_epochs, has_workers)
        if begins_job and hasattr(dataset, "set_epoch"):
            for _ in range(1 + has_workers):  # the first call may make another view of what it writes
                with no_shared_writes(dataset, has_workers):
                    confirm_own_epoch(dataset, 0, self._files.beginning()(dataset.set_epoch))

    def confirm_shares(self) -> None:
        """Take the sampler as it is, unless the ranks confirm its shares. All ranks call it together."""
        if isinstance(self._order, ReplayedOrder) and confirmed(self._shares) is not self._shares:
            self._shares = None
            self.state.needed = frozenset()
            self._order = order_of(self._loader)
            self.epoch_size = self._order.size
            self.check_order()

    def set_seeds(self, seeds: JobSeeds) -> None:
        if _generator_of(self._loader) is None and not self._order.seed:
            self._seed = seeds.draws
            if seeds.order:
                self._order = order_of(self._loader, seeds.order, self._shares)

    def _find_end(self) -> None:
        """Find where the last epoch ends. A custom sampler must run through all epochs for that, since their
        lengths may differ, so the job keeps the count for its restarts."""
        order, epochs = self._order, self._epochs
        if not epochs:
            return
        key = f"{epochs} epochs of {order.name}, seed {order.seed}"
        if (layout := WholeBatches.stored_in(self.state.values)) is not None:
            key += f", whole batches {layout[:-1]}"
        self.reuses_count = key in self.state.counted
        total = self.state.counted.get(key) or self._count()
        self.state.counted = {key: total} if isinstance(order, ReplayedOrder) else {}
        if (dropped := self.dropped(total)) == total:
            raise ConfigError(f"drop_last leaves none of {total} samples: lower batch_size {self.batch}")
        self._total = total - dropped
        self._last_epoch = max(0, epochs - 1 - dropped // order.size)

    def dropped(self, total: int) -> int:
        """Return how many of the job's ``total`` places ``drop_last`` leaves out at its end."""
        return total % self.batch if getattr(self._loader.batch_sampler, "drop_last", False) else 0

    def _count(self) -> int:
        order, ledger = self._order, self.state.saved_ledger
        if not (isinstance(order, ReplayedOrder) and ledger):
            return order.total(self._epochs)
        order.marks = self._marks(order, self.state.folder, writes=False)
        return order.total(self._epochs, self._sample_at(self._last_slot(ledger)))

    def recount_if_quick(self) -> None:
        """Drop the stored count if that costs little. All ranks call it together, before ``configure``."""
        if self.state.counted and isinstance(self._order, ReplayedOrder):
            if of_first_rank(self._order.epoch_s * self._epochs < _QUICK_COUNT_S):
                self.state.counted = {}

    def is_miscounted(self, ledger: Ledger) -> bool:
        """Return whether the epochs up to ``ledger`` contradict the stored count. No later one is listed."""
        if not self.reuses_count:
            return False
        order = self._order
        assert isinstance(order, ReplayedOrder), "only a custom sampler has a stored count"
        (counted,) = self.state.counted.values()
        last = self._sample_at(self._last_slot(ledger))
        is_at_end = last + 1 >= self._total
        number = counted - 1 if is_at_end else last
        if (epochs := order.epoch_of(number) + 1) < self._epochs:
            return is_at_end
        return epochs > self._epochs or order.end_of_epoch_at(number) != counted

    def _last_slot(self, ledger: Ledger) -> int:
        return max((self._striping.number(s, at - 1) for s, at in enumerate(ledger) if at), default=0)

    def _sample_at(self, slot: int) -> int:
        """Return the number of the sample at a place of the ledger, or of the next one if that is empty."""
        if self.repeats > 1:
            return sample_in(slot, self._global_batch, self.repeats)
        return slot if self._ramp is None else self._ramp.samples_before(slot)

    def settings(self) -> dict[str, object]:
        dataset = self._loader.dataset
        return {"the Mixture's weights": dataset.weights} if isinstance(dataset, Mixture) else {}

    def set_ramp(self, ramp: Ramp) -> None:
        self._ramp = ramp

    def is_trained(self, stream: int, index: int) -> bool:
        return self._ramp is None or self._ramp.is_filled(self._striping.number(stream, index))

    def begin_anew(self) -> None:
        self.state.values, self._order = FeedState("block", "order", "total").values, self._given_order

    def configure(self, config: JobConfig, ranks: int) -> JobConfig:
        """Decide how samples are divided among the data streams (the striping), and where the data ends. A
        job that starts from a checkpoint keeps the checkpoint's striping, whatever its own batch size."""
        config = super().configure(config, ranks)
        order = self._given_order = self._order
        saved = self.state.values
        content = fingerprint(_probe(self._loader.dataset))
        data = identity = f"{order.size} samples (content {content}, {order.name}, seed {order.seed})"
        self._global_batch = config.replicas * config.samples_per_step
        if self.repeats > 1:
            self._check_repeats(config)
            identity += f", batches of {self._global_batch} repeated {self.repeats} times"
        if self._ramp is not None:
            self._ramp.replicas = config.replicas
            self._ramp.microbatch = self.batch * ranks
            identity += f", ramp {self._ramp.stages} of {config.replicas} x {self._ramp.microbatch}"
        self._striping = Striping(config.stream_count, saved["block"] or config.samples_per_step)
        if (self._ramp is not None or self.repeats > 1) and self._striping.block != config.samples_per_step:
            raise ConfigError("the checkpoint was trained with another batch: give the one that its job had")
        if self._continue_mixture(config, identity):
            identity = identity.replace(data, f"samples of a Mixture ({saved[HISTORY]:x})")
        order_id = _id_of(identity)
        self._lay_out(config.origin, order_id)
        self._find_end()
        slots = slots_for(self._total, self._global_batch, self.repeats)
        if self._ramp is not None:
            slots = self._ramp.slots_for(self._total)
        self.has_other_order = saved["order"] not in (0, order_id)  # 0 if the job has accepted any data
        if config.origin.ledger and saved["order"] != order_id:
            if not (self.has_other_order and self.state.may_begin_anew):
                self._check_other_data(config, identity, slots)
        elif saved["total"] and (not self._total or slots > saved["total"]):
            ends = zip(config.origin.ledger, self._striping.ends(saved["total"]), strict=False)
            if passed := sum(max(cursor - end, 0) for cursor, end in ends):
                say(f"the checkpoint is {passed} samples past its last epoch: the next one lacks them")
        saved.update(block=self._striping.block, order=order_id, total=slots)
        if self._total:
            config = replace(config, stream_ends=self._striping.ends(slots))
        return with_identity(config, identity, REMEDY if isinstance(order, ReplayedOrder) else "")

    def _lay_out(self, origin: Origin, order_id: int) -> None:
        """Choose the constants of a custom sampler, which all processes of a run must share."""
        order, state = self._order, self.state
        saved = state.values
        stored = dict(saved) if origin.ledger or saved["order"] or DIGEST in saved else state.earlier
        if state.begins_run and state.earlier is None and saved["order"] not in (0, order_id):
            stored = None  # a branch with other data
        for key in [key for key in saved if key.startswith(OF_SAMPLER)]:
            del saved[key]
        sampler, self._values = sampler_of(self._loader), None
        if (stored is None or _FOLLOWED in stored) and has_values(sampler) and HISTORY not in saved:
            used = order.used if isinstance(order, ReplayedOrder) else None
            if not (used and isinstance(sampler, list | tuple)):  # of batches
                self._values, saved[_FOLLOWED] = SamplerValues(sampler, self._loader.dataset, used), 1
        if not isinstance(order, ReplayedOrder):
            if self._values is not None:
                layout = whole_batches_of(self._loader) if stored is None else WholeBatches.stored_in(stored)
                saved.update(layout.as_values() if layout else {})
                self._order = self._present_order()
            return
        layout = order.whole if stored is None else WholeBatches.stored_in(stored)
        if layout is None and order.whole is not None and state.needed and state.begins_run:
            layout = order.whole._replace(first=self._samples_dealt(origin))
        if layout and stored and not order.fit(layout):
            # Other data has its own refusal, or a warning if the job accepts any data and begins a run.
            if stored.get("order") == order_id or not (layout.digest or state.begins_run):
                raise ConfigError(
                    f"the sampler's batches are not those with which the job began: give it {layout.shares} "
                    f"data-parallel ranks in a replica and batch_size {layout.batch}, or {_START_ANEW}"
                )
        order.set_layout(layout)
        saved.update(layout.as_values() if layout else {})
        is_late = state.begins_run and self._samples_dealt(origin) > 2 * order.size
        if is_late or (not state.begins_run and _EARLY_WARM_UP in (stored or {})):
            saved[_EARLY_WARM_UP] = 1

    def _present_order(self) -> Order:
        """Return the order of one of torch's samplers, or of a list, with its present values."""
        assert self._values is not None
        sampler = self._values.present.given_to(sampler_of(self._loader))
        order = known_order(sampler, self._order.seed, WholeBatches.stored_in(self.state.values))
        assert order is not None
        if not order.size:
            raise ConfigError(f"the sampler leaves no batch: add indices, or lower batch_size {self.batch}")
        return order

    def _samples_dealt(self, origin: Origin) -> int:
        """Return the number from which on no sample has been trained or marked to be skipped."""
        slots = [self._striping.number(one.stream, one.start + one.count - 1) for one in origin.skips]
        slots += [self._last_slot(origin.ledger)] if any(origin.ledger) else []
        end = self._sample_at(max(slots)) + 1 if slots else 0
        return end + -end % self._global_batch if self.repeats > 1 else end

    def warm_up_ledger(self, origin: Ledger) -> Ledger:
        """A run that begins in a late epoch warms up on the first, since it cannot seek before it joins:
        the launcher would take that for a hang."""
        return (0,) * len(origin) if _EARLY_WARM_UP in self.state.values else origin

    def _continue_mixture(self, config: JobConfig, identity: str) -> bool:
        """Let each part of a ``Mixture`` continue where it was, and return whether the data can do that.

        That needs the mixture's places in order, so a loader's shuffling becomes a seed of the parts, which
        are shuffled anyway. Other samplers, and jobs of earlier releases, keep their order and their weights.
        """
        mixture, order, ledger = self._loader.dataset, self._order, config.origin.ledger
        saved = self.state.values
        earlier = dict(saved) if ledger or saved["order"] else self.state.earlier
        for key in [key for key in saved if key.startswith(HISTORY)]:
            del saved[key]
        if not isinstance(mixture, Mixture) or order.size != len(mixture):
            return False
        in_order = order_of(DataLoader(mixture))
        shuffles = order.name in ("shuffled", in_order.name.replace("in order", "shuffled"))
        is_older = earlier is not None and earlier.get("order") in (None, _id_of(identity))
        if is_older or not (shuffles or order.name == in_order.name):
            return False
        assert isinstance(in_order, Order)
        self._order = in_order._replace(seed=order.seed)
        # Lagging streams keep the old weights up to the most advanced one, so that no sample is left out.
        start = max((self._striping.number(s, at - 1) + 1 for s, at in enumerate(ledger) if at), default=0)
        skips = [span for skip in config.origin.skips for span in self._places(skip)]
        if self._ramp is not None:
            start = self._ramp.samples_before(start)
            skips = [
                (self._ramp.samples_before(first), self._ramp.samples_before(end)) for first, end in skips
            ]
        elif self.repeats > 1:  # a skip may cover only some repeats, so the weights change after the batch
            start, skips = max([start, *(end for _, end in skips)]), []
            start = -(-start // (self._global_batch * self.repeats)) * self._global_batch
        parts = [_id_of([len(d), _probe(d), mixture.seed, order.seed, shuffles]) for d in mixture.datasets]
        saved.update(continue_mixture(mixture, earlier or {}, parts, start, (order.seed,) * shuffles, skips))
        return True

    def _places(self, samples: SampleRange) -> Iterator[tuple[int, int]]:
        """Yield the start and the end of each stretch of the job's sequence that ``samples`` cover."""
        block, index, end = self._striping.block, samples.start, samples.start + samples.count
        while index < end:
            count = min(end - index, block - index % block)
            first = self._striping.number(samples.stream, index)
            yield first, first + count
            index += count

    def _check_repeats(self, config: JobConfig) -> None:
        if self._ramp is not None:
            raise ConfigError("Repeated data cannot ramp up: give accumulation= one number")
        if config.batch != "constant":
            raise ConfigError('Repeated data needs the same batch in each step: remove batch="elastic"')

    def _check_other_data(self, config: JobConfig, identity: str, slots: int) -> None:
        """Warn that the run's checkpoint may have been trained on other data, although it keeps the position:
        one of the jobs accepts any data, or an adapter resumes. Raises ConfigError past the last epoch."""
        ledger = config.origin.ledger
        what = f"the checkpoint was not trained on these {identity}, and is {sum(ledger)} samples in"
        if self._total and exhausted(ledger, self._striping.ends(slots)):
            raise ConfigError(f"{what}, past the last epoch: {_START_ANEW}")
        say(f"{what}, which count as trained: this epoch will be incomplete")

    def open(self, config: JobConfig, share: Share, checkpoints: Path | None = None) -> None:
        """Start the loader's workers, and prepare to compare batches with the ranks that read the same
        samples."""
        super().open(config, share)
        shared = config.ranks_per_replica > share.ranks
        max_damaged = self._limit.max_damaged
        sharers, uneven = divmod(config.ranks_per_replica, share.ranks)
        self._agreement = Agreement(share.part, 0 if uneven else sharers, max_damaged > 0) if shared else None
        order = self._order
        if isinstance(order, ReplayedOrder):
            self._margin = _NEAR_STEPS * config.replicas * config.samples_per_step
            order.near = order.size + self._margin
            order.dataset_epoch.has_workers = self._loader.num_workers > 0
            order.marks = self._marks(order, checkpoints, writes=share.part == 0)
            layout, is_first = WholeBatches.stored_in(self.state.values), share.replica == share.part == 0
            if is_first and layout and order.whole and layout.drops_last != order.whole.drops_last:
                say(
                    f"drop_last={order.whole.drops_last} is ignored, since the job began with "
                    f"drop_last={layout.drops_last}: to change that, {_START_ANEW}"
                )
        fillers = range(min(self.batch + min(max_damaged, _FILLER_SAMPLES), max(order.size, self.batch)))
        first = order.excerpt(fillers) if isinstance(order, ReplayedOrder) else order
        reader = _Reader(self._loader, first, self._seed, self.batch, max_damaged, self._last_epoch, shared)
        reader.dataset_epoch = order.dataset_epoch if isinstance(order, ReplayedOrder) else None
        reader.confirms_changes, reader.files = self._confirms_changes, self._files
        self._attributes = self._present_attributes()
        depth = config.samples_per_step // share.ranks // self.batch
        self._prefetcher = Prefetcher(
            reader, self._loader, self._sets_epochs, depth, self._worker_seed(config)
        )
        folder = self.bucket or checkpoints
        replaces = getattr(sampler_of(self._loader), "replacement", False)  # then no row is due exactly once
        if self._values is not None and folder is not None and not (replaces or self._accepts_any):
            remedy = "set its weights or indices at the top of every step, from step.epoch"
            place = folder / "samplers" / f"values-{self.state.values['order']:x}-{share.part}"
            self._values.order = PassOrder("the sampler", place, remedy)
        if not self._is_repeatable and self._loader.num_workers and share.replica == 1:
            say(
                f"a sample of {type(self.maker).__name__} differs at each read: if it has a generator "
                "that is seeded by the rank, all replicas draw the same numbers, so use a global generator"
            )

    def _marks(self, order: ReplayedOrder, checkpoints: Path | None, writes: bool) -> EpochMarks:
        name = fingerprint([order.name, order.seed, WholeBatches.stored_in(self.state.values)])
        folder, bucket = (place and place / "samplers" / name for place in (checkpoints, self.bucket))
        return EpochMarks(folder, bucket, writes)

    @property
    def seeks(self) -> bool:
        """Whether a restart may take long to reach its samples, and so needs a ``Seeker``."""
        return isinstance(self._order, ReplayedOrder)

    def own_ranges(self, ledger: Ledger) -> list[SampleRange]:
        return []

    def is_near(self, ranges: Sequence[SampleRange], ledger: Ledger | None) -> bool:
        """Return whether ``ranges`` can be read without a seek. All ranks of a replica get one answer."""
        if self._span is None:
            return False
        first, last = self._needed(ranges, ledger)
        return (
            self._span[0] - self._margin <= first and last <= self._span[1] + self._order.size + self._margin
        )

    def seek(self, ranges: Sequence[SampleRange], ledger: Ledger | None) -> Iterator[None]:
        """List the custom sampler up to ``ranges``, and yield after each epoch on the way."""
        assert isinstance(self._order, ReplayedOrder)
        self._span = None  # the ranks may give up this seek at different places
        first, last = self._needed(ranges, ledger)
        if ledger is not None:
            self._order.needed_from = first - self._margin
        yield from self._order.seek(first, last)

    def _needed(self, ranges: Sequence[SampleRange], ledger: Ledger | None) -> tuple[int, int]:
        """Return the first and the last sample that a step at ``ledger`` may need, or else ``ranges``."""
        slots = [
            self._striping.number(r.stream, at) for r in ranges for at in (r.start, r.start + r.count - 1)
        ]
        if ledger is not None:
            oldest = min(self._striping.number(stream, at) for stream, at in enumerate(ledger))
            slots += [oldest, max(oldest, self._last_slot(ledger))]
        numbers = [self._sample_at(slot) for slot in slots] or [0]
        end = self._total - 1 if self._total else max(numbers)
        return min(*numbers, end), min(max(numbers), end)

    @property
    def _sets_epochs(self) -> bool:
        """Whether each worker begins the epochs by itself, which may overwrite the dataset's tensors."""
        return isinstance(self._order, ReplayedOrder) or hasattr(self._loader.dataset, "set_epoch")

    def _worker_seed(self, config: JobConfig) -> int:
        """Return another seed for each share if the dataset or the collator may have its own generator,
        seeded from ``get_worker_info()``. Otherwise return 0, so that any replica reads samples alike."""
        if of_first_rank(self._is_repeatable and not self._may_differ):  # also at ranks without workers
            return 0
        return random_bits(self._seed, config.origin.step, *self._share)

    def batches(self, ranges: Sequence[SampleRange], plan: Plan | None) -> list[Batch]:
        """Return this rank's batches. An unreadable sample counts towards ``max_damaged`` when its batch is
        needed, and not when it is prefetched."""
        if self._values is None:
            return self._batches(ranges, plan)
        self._run_follow()  # if the last step has not asked for it
        batches = self._batches(ranges, plan)
        if plan is not None and self._epoch is not None and self._values.is_due(self._epoch):
            self._follow = partial(self._follow_sampler, ranges, plan, batches)
        return batches

    def _run_follow(self) -> None:
        follow, self._follow = self._follow, None
        if follow is not None:
            self._without_agreement(follow)

    def _follow_sampler(self, ranges: Sequence[SampleRange], plan: Plan, batches: list[Batch]) -> None:
        """Read ``batches`` anew, in place, if the script has given its sampler other values for the epoch."""
        values, order = self._values, self._order
        assert values is not None
        if (first := next(chain.from_iterable(self._numbers(ranges)), None)) is None:
            return
        epoch, oldest = order.epoch_of(first), self._needed((), plan.base.ledger)[0]
        if not values.enter(epoch, is_final=order.epoch_of(oldest) >= epoch):
            return
        if isinstance(order, ReplayedOrder):
            has_length = order.change(values.present.given_to, first)
        else:
            self._order = self._present_order()
            has_length = self._order.size == order.size
        if not has_length:
            raise ConfigError(
                f"the script changes the length of its sampler in epoch {epoch}, which a restart could not "
                "repeat: keep the length, or write a sampler that chooses its rows in set_epoch(epoch)"
            )
        self._changes += 1
        batches[:] = self._fetched(ranges, plan, self._limit.skip)

    def _batches(self, ranges: Sequence[SampleRange], plan: Plan | None) -> list[Batch]:
        self._read_again = None
        if plan is not None and isinstance(self._order, ReplayedOrder):
            self._span = self._needed(ranges, plan.base.ledger)
            self._order.needed_from = self._span[0] - self._margin
        first = next(chain.from_iterable(self._numbers(ranges)), None)
        if plan is not None and first is not None and self._order.epoch_of(first) != self._epoch:
            return self._begin_epoch(self._order.epoch_of(first), ranges, plan)
        return self._fetched(ranges, plan, self._limit.skip)

    def _begin_epoch(self, epoch: int, ranges: Sequence[SampleRange], plan: Plan) -> list[Batch]:
        """Return the first batches of an epoch from new workers, as a plain loop would. The loop's body
        learns the epoch from these batches, so it may yet change the dataset before it takes them."""
        is_next = self._epoch is not None and epoch > self._newest_epoch  # lagging streams go back and forth
        # Listing a custom sampler up to this epoch may have changed the dataset in place.
        has_sought = self._epoch is None and epoch > 0 and isinstance(self._order, ReplayedOrder)
        self._epoch, self._newest_epoch = epoch, max(epoch, self._newest_epoch)
        if self._loader.persistent_workers:
            return self._batches(ranges, plan)
        batches: list[Batch] = []

        def read(restarts: bool = True) -> None:
            if restarts and self._prefetcher is not None:
                self._prefetcher.restart()
                self._close_whole_steps()
            fresh = self._batches(ranges, plan)
            batches[: len(fresh)] = fresh
            self._attributes = self._present_attributes()

        read(is_next or has_sought or self._attributes != self._present_attributes())
        self._read_again = read
        return batches

    def refresh(self) -> None:
        self._run_follow()
        read, self._read_again = self._read_again, None
        if read is not None and self._attributes != self._present_attributes():
            self._without_agreement(read)

    def _without_agreement(self, read: Callable[[], None]) -> None:
        """Comparing batches is collective, and the other ranks may have seen no change."""
        agreement, self._agreement = self._agreement, None
        read()
        self._agreement = agreement

    def _present_attributes(self) -> str:
        """Return a hash that changes if an attribute is assigned. It means nothing in another process."""
        found = objects_near([self._loader.dataset, self._loader.collate_fn])
        return str(hash(tuple(repr(one) if type(one) in (int, float) else id(one) for one in found)))

    def reread(self, ranges: Sequence[SampleRange]) -> list[Batch]:
        """Return the batches of samples that another replica trains. Unreadable ones are left out silently,
        because that replica reports them."""
        return self._fetched(ranges, None, lambda damages: None)

    def whole_step(self, ranges: Sequence[SampleRange]) -> list[Batch] | None:
        """The samples follow from ``ranges`` and not from a plan, which the test of a new replica lacks."""
        assert self._prefetcher is not None, "the feed is not open"
        if self._ramp is not None or self.repeats > 1:
            return None
        first = self._striping.number(ranges[0].stream, ranges[0].start)
        first -= first % self._global_batch
        if self._whole_steps is None:  # requests that it has not foreseen would make the other start over
            self._whole_steps = self._prefetcher.twin(self._global_batch // self._share.ranks // self.batch)
        requests = list(map(self._request, self._part_of_step(first)))
        later = range(first + self._global_batch, self._total or sys.maxsize, self._global_batch)
        forecast = self._forecast(chain.from_iterable(map(self._part_of_step, later)))
        return [batch for batch, _ in self._whole_steps.get(requests, forecast) if batch is not None]

    def _part_of_step(self, first: int) -> list[Numbers]:
        end = min(first + self._global_batch, self._total or first + self._global_batch)
        starts = range(first + self._share.part * self.batch, end, self._share.ranks * self.batch)
        return [tuple(range(at, min(at + self.batch, end))) for at in starts]

    def _close_whole_steps(self) -> None:
        if self._whole_steps is not None:
            self._whole_steps.close()
            self._whole_steps = None

    def _fetched(
        self, ranges: Sequence[SampleRange], plan: Plan | None, skip: Callable[[list[Damage]], None]
    ) -> list[Batch]:
        assert self._prefetcher is not None, "the feed is not open"
        wanted = list(self._numbers(ranges))
        if not wanted and self._ramp is not None:
            wanted = [()]  # a filler, since all slots are empty
        forecast = self._forecast(self._numbers(self._upcoming(plan)))
        results = self._prefetcher.get(list(map(self._request, wanted)), forecast)
        for batch, damages in results:
            skip(damages)
            if batch is None:
                raise SampleError("the first samples of the data are all unreadable: check its storage")
        batches = [batch for batch, _ in results]
        if self.repeats > 1:
            batches = [
                b._replace(repeated=min(n, default=None)) for b, n in zip(batches, wanted, strict=True)
            ]
        if self._agreement is not None:
            self._agreement.check(batches)
        return batches

    def _request(self, numbers: Numbers) -> _Request:
        order = self._order
        if isinstance(order, ReplayedOrder):
            return _Request(numbers, order.excerpt(numbers), self._changes)
        if not self._changes:
            return _Request(numbers)
        located = {number: order.locate(number) for number in numbers}
        return _Request(numbers, Excerpt(located, order.of_batches), self._changes)

    def _forecast(self, batches: Iterable[Numbers]) -> Iterator[_Request]:
        for numbers in batches:
            try:
                request = self._request(numbers)
            except Exception:  # the script may stop before the epoch in which its sampler raises
                return
            yield request

    def fed(self, ranges: Sequence[SampleRange], batches: Sequence[Batch]) -> list[tuple[int, int, int]]:
        """Derive the positions from the numbers that the reader has put into the batches, so that a wrong
        batch from the prefetcher shows. With a ramp, repeats or the data's end, they are only compared."""
        read = [number for batch in batches for number in batch.numbers]
        dealt = [(*first, self.batch) for first in self._microbatches(ranges)]
        if self._ramp is not None or self.repeats > 1 or len(read) < self.batch * len(dealt):
            return dealt if read == list(chain(*self._numbers(ranges))) else []
        streams, block = self._striping
        return runs_of((n // block % streams, n // block // streams * block + n % block) for n in read)

    def sample(self, position: int) -> dict[str, str]:
        """Hash samples from all over the first epoch. If the loader has workers, this runs in a worker,
        because a dataset may open files at its first read, which later workers must not inherit."""
        if position:
            return {}
        loader = copy.copy(self._loader)
        loader.num_workers = min(loader.num_workers, 1)
        batches = _Reader(loader, self._order, self._seed, self.batch, 0, self._last_epoch, shared=False)
        batches.files = self._files  # set_epoch may name the file
        first = tuple(range(min(self.batch, self._order.size)))
        hashes = partial(self._files.reading, _hashes, loader.dataset, self._order, batches)
        reader = Prefetcher(hashes, loader, self._sets_epochs, 1)
        with closing(reader):  # only in a worker: the script's own collator must not advance its generator
            answers = reader.get([(), first] if loader.num_workers else [()], iter(()))
        found, self._files.paths = answers[0][0], answers[-1][1]
        self._is_repeatable = bool(found)
        self._may_differ |= not all(hashed for hashed, _ in answers[1:])
        return dict(found)

    def own_draws(self) -> str:
        if self._is_repeatable or self._loader.num_workers:  # a worker may seed the generator anew
            return ""
        return own_draws(partial(_sample_of, self._loader.dataset, self._order, 0))

    def skip_sample(self) -> None:
        """Note that the job accepts any data, so ``sample`` will not find out how the dataset draws."""
        self._may_differ = self._accepts_any = True

    def probe(self) -> dict[str, str]:
        """Hash samples at even distances in the first epoch, or all samples of a small dataset."""
        found = {}
        with seeded(self._order.seed):
            for number in range(0, self._order.size, -(-self._order.size // _AUDITED)):
                reseed(self._order.seed, number)
                with suppress(Exception):
                    if (sample := _sample_of(self._loader.dataset, self._order, number)) is not None:
                        found[f"sample {number} of the first epoch"] = fingerprint(sample)
        return found

    def close(self) -> None:
        if self._prefetcher is not None:
            self._prefetcher.close()
        self._close_whole_steps()

    def _numbers(self, ranges: Iterable[SampleRange]) -> Iterator[Numbers]:
        for stream, start in self._microbatches(ranges):
            numbers = (self._striping.number(stream, index) for index in range(start, start + self.batch))
            if self.repeats > 1:
                numbers = (sample_in(slot, self._global_batch, self.repeats) for slot in numbers)
            if self.is_trained(stream, start):
                filled = numbers if self._ramp is None else map(self._ramp.samples_before, numbers)
                yield tuple(number for number in filled if not self._total or number < self._total)


def _hashes(dataset: Any, order: Order | ReplayedOrder, read: _Reader, batch: Numbers) -> dict[str, str]:
    """Hash the collated ``batch``, or if that is empty, samples from all over the epoch."""
    if batch:
        return sampled(lambda name: read(_Request(batch))[0], ["the batch"])
    if isinstance(dataset, Mixture):  # by part, so that the hashes outlast a change of weights
        parts = dataset.datasets
        shares = [at * _GOLDEN % 1 for at in range(-(-_SAMPLED // len(parts)))]
        places = [(part, int(share * len(one))) for share in shares for part, one in enumerate(parts)]
        hashes = sampled(lambda place: parts[place[0]][place[1]], places).items()
        return {f"sample {n} of dataset {part} of the mixture": found for (part, n), found in hashes}
    size = order.size
    numbers = dict.fromkeys([size - 1, *(int(at * _GOLDEN % 1 * size) for at in range(_SAMPLED - 1))])
    hashed = sampled(partial(_sample_of, dataset, order), numbers)
    return {f"sample {n} of the first epoch": found for n, found in hashed.items()}


def _sample_of(dataset: Any, order: Order | ReplayedOrder, number: int) -> Any:
    located: Any = order.locate(number)[1]
    index = located[0] if order.of_batches else located
    return None if index is None else dataset[index]


@dataclass(eq=False)
class _Reader:
    """Reads and collates one batch, in a worker process if the loader has workers. ``shared`` says that other
    ranks read the same batch."""

    _loader: InitVar[DataLoader[Any]]
    _order: Order | ReplayedOrder | Excerpt
    _seed: int
    _batch: int
    _max_damaged: int
    _last_epoch: int
    shared: bool
    dataset_epoch: DatasetEpoch | None = None
    confirms_changes: bool = False
    files: EpochFiles = field(default_factory=EpochFiles)

    def __post_init__(self, loader: DataLoader[Any]) -> None:
        self._dataset: Any = loader.dataset
        self._collate = loader.collate_fn
        self._batched = loader.batch_sampler is not None
        self._epoch = -1
        self._recovered = False  # a read of the present batch failed and then succeeded

    def __call__(self, request: _Request) -> tuple[Batch | None, list[Damage]]:
        """Return a batch and its unreadable samples.

        If other ranks read the same batch, and a sample could be read only on a retry, the whole batch is
        read again. The failed attempt may have drawn random numbers that the other ranks did not draw.
        """
        for _ in range(_BATCH_ATTEMPTS):
            self._recovered = False
            result, _ = self.files.reading(self._collated, request.numbers, request.excerpt or self._order)
            if not (self.shared and self._recovered):
                return result
        raise SampleError(f"reads of one batch failed in {_BATCH_ATTEMPTS} attempts: check the storage")

    def _collated(
        self, numbers: Numbers, order: Order | ReplayedOrder | Excerpt
    ) -> tuple[Batch | None, list[Damage]]:
        with seeded(self._seed, *numbers[:1]):
            results = list(self._read(numbers, order))
            damages = [result for result in results if isinstance(result, Damage)]
            readable = [result for result in results if not isinstance(result, Damage)]
            samples = readable or self._filler()
            if not samples:
                return None, damages
            content = self._collate(samples if self._batched else samples[0])
        epoch = order.locate(numbers[0])[0] if numbers else self._last_epoch
        damaged = tuple(damage.sample for damage in damages)
        return Batch(content, len(readable), epoch, damaged, numbers=numbers), damages

    def _read(self, numbers: Numbers, order: Order | ReplayedOrder | Excerpt) -> Iterator[Any]:
        for epoch, located in groupby(map(order.locate, numbers), key=lambda pair: pair[0]):
            # Any epoch serves a filler.
            if self.dataset_epoch is not None and order is not self._order and isinstance(order, Excerpt):
                self.dataset_epoch.enter(epoch, order.listing_seed)
            if epoch != self._epoch and hasattr(self._dataset, "set_epoch"):
                set_epoch = self.files.beginning()(self._dataset.set_epoch)
                with writes_to_copies(self._dataset, get_worker_info() is not None):
                    if epoch == 1 and self.confirms_changes:  # the first may leave the dataset as it is
                        confirm_own_epoch(self._dataset, epoch, set_epoch)
                    set_epoch(epoch)
            self._epoch = epoch
            given: list[Any] = [index for _, index in located if index is not None]  # None leaves a gap
            if indices := list(chain(*given)) if self._order.of_batches else given:
                yield from self._fetch(indices)

    def _fetch(self, indices: list[int]) -> list[Any]:
        failed = False
        if getattr(self._dataset, "__getitems__", None):
            try:
                samples = self._dataset.__getitems__(indices)
                if isinstance(samples, list) and len(samples) == len(indices):
                    return samples
            except Exception:  # reading one by one finds the sample
                failed = True
        results = [self._fetch_one(index) for index in indices]
        self._recovered |= failed and not any(isinstance(result, Damage) for result in results)
        return results

    def _fetch_one(self, index: int) -> Any:
        attempts = 0

        def read() -> Any:
            nonlocal attempts
            attempts += 1
            sample = self._dataset[index]
            self._recovered |= attempts > 1
            return sample

        return read_or_damage(index, read)

    def _filler(self) -> list[Any]:
        """Return samples for a dummy batch, which only keeps the ranks' collectives matched. They are real
        samples of the usual shape, so that the loss is finite."""
        samples: list[Any] = []
        for number in range(self._batch + self._max_damaged):
            samples += [
                result for result in self._read((number,), self._order) if not isinstance(result, Damage)
            ]
            if len(samples) >= self._batch:
                break
        return samples


def _id_of(content: Any) -> int:
    return int(fingerprint(content)[:12], 16)


def _probe(dataset: Any) -> Any:
    """Return values that distinguish this dataset from others without reading from storage, such as the
    indices of an unseeded ``random_split``."""
    if isinstance(dataset, Subset):
        return dataset.indices, _probe(dataset.dataset)
    if isinstance(dataset, Mixture):
        return dataset.weights, dataset.seed, [_probe(part) for part in dataset.datasets]
    if isinstance(dataset, ConcatDataset):
        return [_probe(part) for part in dataset.datasets]
    if type(dataset) in (list, tuple, TensorDataset) and len(dataset):
        return [dataset[len(dataset) * probe // _PROBES] for probe in range(_PROBES)]
    selected = getattr(dataset, "_indices", None)  # by Hugging Face's shuffle, shard or train_test_split
    return (
        selected.slice(0, _PROBES).to_pydict()
        if selected is not None and hasattr(selected, "to_pydict")
        else None
    )
