"""Replays a script's custom sampler or batch sampler, so that any process can resume it at any sample."""

import copy
import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import chain
from typing import Any, Final, NamedTuple

import numpy as np

from ftruntime.protocol.errors import ConfigError

from ._dataset_changes import DatasetChanges, confirm_repeat, glimpse
from ._epoch_files import EpochFiles
from ._epoch_marks import EpochMark, EpochMarks, attribute_hashes, hash_of, with_plain_indices
from ._progress import Progress
from ._sampler_shares import AllShares, batches_of, has_length, set_epoch, with_shares
from ._shared_memory import SharedWriteError, no_shared_writes, writes_to_copies
from ._whole_batches import WholeBatches
from .content import fingerprint, seeded
from .shards import SHARDED

MOST_LISTED_SAMPLES: Final = 10_000_000  # a limit in seconds would make the order depend on the host
_EQUAL_EPOCHS: Final = 3
_KEPT: Final = 2  # epochs, whatever the job still needs: a step may span the last two


class _Epoch(NamedTuple):
    """Epoch ``number``, whose ``places`` begin at sample ``start`` of the job."""

    number: int
    start: int
    places: list[Any]

    @property
    def end(self) -> int:
        return self.start + len(self.places)


@dataclass(eq=False)
class _Cursor:
    """A copy of the sampler that lists ``epoch`` next, which begins at sample ``start`` of the job."""

    sampler: Any
    epoch: int = 0
    start: int = 0


class Excerpt(NamedTuple):
    """The epoch and the item of a few samples of a ``ReplayedOrder``, so that no worker lists the sampler.

    Only one that changes its dataset while it is listed has a ``listing_seed``, for ``DatasetEpoch``.
    """

    located: dict[int, tuple[int, Any]]
    of_batches: bool
    listing_seed: int | None = None

    def locate(self, number: int) -> tuple[int, Any]:
        return self.located.get(number, (0, None))


class DatasetEpoch:
    """Keeps a process's ``dataset`` at the epoch that it reads, since ``sampler.set_epoch`` may change it."""

    def __init__(self, sampler: Any, dataset: Any) -> None:
        self._unused, self._dataset = sampler, dataset
        self.number = 0  # that any copy of the sampler was last given in this process
        self.has_workers, self.files = False, EpochFiles()

    @cached_property
    def _sampler(self) -> Any:
        return copy.deepcopy(self._unused, {id(self._dataset): self._dataset})

    def enter(self, epoch: int, listing_seed: int | None) -> None:
        if epoch != self.number:
            self.begin(epoch, listing_seed)

    def begin(self, epoch: int, listing_seed: int | None) -> None:
        self.number = epoch
        copies = writes_to_copies(self._dataset, self.has_workers)
        # It may raise anything if it misses an epoch.
        with copies, self.files.beginning(), suppress(Exception), seeded(epoch):
            set_epoch(self._sampler, epoch)
            if listing_seed is not None:
                with seeded(listing_seed, epoch):
                    deque(self._sampler, maxlen=0)


class ReplayedOrder:
    """Gives random access to the order of a custom ``sampler``. Raises ConfigError if it cannot be replayed.

    It iterates copies of the sampler, an epoch at a time, with seeded global generators. Epochs may differ in
    length, and the sampler may carry state from one to the next. So it lists all earlier epochs too, unless
    one of the ``marks`` shows that they do not matter.

    of_batches:   whether ``sampler`` yields lists of indices. The ledger then counts each list as one sample
    whole:        the layout that a new job has, or None if its batches may span epochs
    size, name:   the length and the hash of the first epoch without any layout. They identify the order
    places:       the length of that epoch in a new job
    batch_sizes:  the lengths of that epoch's lists
    epoch_s:      the time that it took to list that epoch
    needed_from:  the epochs from this sample on stay in memory, since streams that lag are still in them
    near:         a sample at most so far ahead is reached without a look at the marks
    listing_seed: see ``Excerpt``
    """

    marks: EpochMarks | None = None
    needed_from: float = math.inf
    listing_seed: int | None = None
    _confirms_changes = False
    _refused_change = ""  # kept, since a look ahead ignores errors, and has changed the dataset by then

    def __init__(
        self, sampler: Any, dataset: Any, seed: int, of_batches: bool, whole: WholeBatches | None = None
    ) -> None:
        own = _original(sampler)
        self._kind = f"the sampler {type(own).__name__}"
        self._dataset = dataset
        self.seed = seed
        self.of_batches = of_batches
        self.whole = whole
        self._layout: WholeBatches | None = None
        self._changes = DatasetChanges(dataset)
        if not has_length(own):
            raise self._refusal("has no length")
        self._unused = self._copy(sampler)  # the script may go on to call its own sampler's set_epoch
        self.dataset_epoch = DatasetEpoch(self._unused, dataset)
        self._cursors = [cursor := _Cursor(self._copy(self._unused))]
        began_s = time.monotonic()
        listing = self._listing(cursor)
        self.epoch_s = time.monotonic() - began_s
        self._epochs = [first := self._advance(cursor, listing)]
        self._first = fingerprint(first.places)
        self.size = self.near = first.end
        self.places = self.size
        if whole is not None:
            batches = self._batches(listing, whole)
            self.places = whole.batch * len(batches)
            self.whole = whole._replace(shares=_count_shares(sampler), digest=self._digest(batches))
        self.name = f"{type(own).__name__} {self._first}"
        self.batch_sizes = [len(batch) for batch in first.places if batch] if of_batches else []

    def check_repeats(self) -> None:
        """List the first epoch again, and raise ConfigError if its order differs."""
        if fingerprint(self._next(_Cursor(self._copy(self._unused))).places) != self._first:
            raise self._refusal("gives another order each time, although the global generators are seeded")

    def confirm_changes(self, tried_epochs: int, has_workers: bool) -> None:
        """From now on, raise ConfigError for a change of the dataset that cannot be repeated. List the first
        ``tried_epochs`` at once, so that a job is refused before it trains."""
        self._confirms_changes = True
        if tried_epochs:
            undo, sampler = self._changes.undoing(), self._copy(self._unused)
            try:
                for epoch in range(tried_epochs):
                    with no_shared_writes(self._dataset, has_workers):
                        self._listing(_Cursor(sampler, epoch))
            except Exception as error:  # the script may stop before the epoch in which its sampler raises
                if isinstance(error, SharedWriteError):
                    raise
            if self._refused_change:
                raise ConfigError(self._refused_change)
            undo()
            self.dataset_epoch.enter(0, self.listing_seed)

    def set_layout(self, layout: WholeBatches | None) -> None:
        if layout == self._layout:
            return
        cursors, epochs, is_plain = self._cursors, self._epochs, self._layout is None
        self._layout, self._cursors, self._epochs = layout, [], []
        if is_plain and not isinstance(self._unused, AllShares) and [one.epoch for one in cursors] == [1]:
            self._cursors = [_Cursor(cursors[0].sampler)]  # its first listing serves again
            self._epochs = [self._advance(self._cursors[0], epochs[-1].places)]

    def fit(self, layout: WholeBatches) -> bool:
        """List the shares that ``layout`` was made for, and return whether that gives its batches. If the
        sampler cannot list those, its present shares may give the same."""
        has_shares = layout.shares == _count_shares(self._unused)
        if self.whole == layout._replace(first=0) or (has_shares and not layout.digest):
            return True
        samplers = [self._unused]
        if not has_shares:
            samplers.insert(0, with_shares(self._unused, self._dataset, layout.batch, layout.shares))
        self._cursors, self._epochs = [], []
        for sampler in samplers:
            self._unused = sampler
            with suppress(Exception):  # the script's code may raise anything for another number of ranks
                listing = self._listing(_Cursor(self._copy(sampler)))
                if self._digest(self._batches(listing, layout)) == layout.digest:
                    return True
                if not layout.digest and sampler is samplers[0]:
                    if fingerprint(sampler.joined(listing)) == self._first:
                        return True
        return False

    def _digest(self, batches: list[list[Any]]) -> int:
        rows = with_plain_indices(list(chain.from_iterable(batches)), self._dataset)
        packed = np.array(rows) if set(map(type, rows)) == {int} else rows
        return int(fingerprint([np.array(list(map(len, batches))), packed])[:12], 16)

    def total(self, epochs: int, trained: int = 0) -> int:
        """Return the length of the first ``epochs`` epochs. It lists them all, unless a mark among the
        ``trained`` samples is confirmed."""
        undo = self._changes.undoing()  # or the first epoch would have what the last one sets
        mark = self.marks.before(trained, epochs) if self.marks is not None and trained else None
        cursor, progress = (mark and self._after(mark)) or _Cursor(self._copy(self._unused)), Progress()
        while cursor.epoch < epochs:
            progress.report(f"counting the samples of {self._kind}: epoch {cursor.epoch} of {epochs}")
            self._next(cursor)
        undo()
        self._cursors, self._epochs = [], []  # listing may change the dataset, and must do so again
        return cursor.start

    def planned(self, epochs: int) -> int:
        """Return the length of a new job's ``epochs``, and leave the dataset as it is. Every restart asks for
        it, so a long sampler whose epochs are equally long is listed only a few times."""
        undo, layout = self._changes.undoing(), self._layout
        self._layout = self.whole
        cursor, progress, lengths = _Cursor(self._copy(self._unused)), Progress(), set()
        may_stop = True
        try:
            while cursor.epoch < epochs:
                progress.report(f"counting the steps of {self._kind}: epoch {cursor.epoch} of {epochs}")
                lengths.add(len(self._next(cursor).places))
                if may_stop and cursor.epoch >= _EQUAL_EPOCHS and cursor.start > MOST_LISTED_SAMPLES:
                    if len(lengths) == 1 and self._claims_one_length(epochs):
                        return epochs * lengths.pop()
                    may_stop = False
            return cursor.start
        finally:
            self._layout = layout
            undo()

    def _claims_one_length(self, epochs: int) -> bool:
        sampler, lengths = self._copy(_original(self._unused)), set()
        for epoch in range(epochs):
            with seeded(epoch):
                set_epoch(sampler, epoch)
                lengths.add(len(sampler))
        return len(lengths) == 1

    def used(self, epoch: int) -> tuple[Any, Any]:
        """Return a copy of the script's sampler before it has listed ``epoch``, and one after that."""
        before = _original(self._unused)
        cursor = _Cursor(self._copy(before), epoch)
        with suppress(Exception):  # it may raise anything if it misses an epoch
            self._listing(cursor)
        return before, cursor.sampler

    def change(self, changed: Callable[[Any], Any], number: int) -> bool:
        """List the ``changed`` sampler from the epoch of the job's sample ``number`` on. Return whether that
        epoch has kept its place. The earlier ones are listed again, since they may leave state."""
        before = self._epoch_at(number)
        if isinstance(self._unused, AllShares):
            self._unused.original = changed(self._unused.original)
        else:
            self._unused = changed(self._unused)
        self._cursors, self._epochs, self.marks = [], [], None
        after = self._epoch_at(number)
        return (after.start, after.end) == (before.start, before.end)

    def epoch_of(self, number: int) -> int:
        return self._epoch_at(number).number

    def end_of_epoch_at(self, number: int) -> int:
        return self._epoch_at(number).end

    def locate(self, number: int) -> tuple[int, Any]:
        """Return the epoch of the job's sample ``number``, and what the sampler yields for that sample: a
        dataset index, a list of indices, or None for an empty place."""
        epoch = self._epoch_at(number)
        return epoch.number, epoch.places[number - epoch.start]

    def excerpt(self, numbers: Iterable[int]) -> Excerpt:
        return Excerpt(
            {number: self.locate(number) for number in numbers}, self.of_batches, self.listing_seed
        )

    def seek(self, first: int, last: int) -> Iterator[None]:
        """List the epochs of the job's samples ``first`` to ``last``, and yield after each on the way."""
        while first <= last:
            yield from self._reach(first)
            first = self._epoch_at(first).end

    def _epoch_at(self, number: int) -> _Epoch:
        while (epoch := self._kept_at(number)) is None:
            for _ in self._reach(number):
                pass
        return epoch

    def _kept_at(self, number: int) -> _Epoch | None:
        return next((one for one in reversed(self._epochs) if one.start <= number < one.end), None)

    def _reach(self, number: int) -> Iterator[None]:
        if self._kept_at(number) is not None:
            return
        behind = [cursor for cursor in self._cursors if cursor.start <= number]
        cursor = max(behind, key=lambda one: one.start, default=None) or _Cursor(self._copy(self._unused))
        if number > cursor.start + self.near and self.marks is not None:
            if (mark := self.marks.before(number)) is not None and mark.epoch > cursor.epoch:
                cursor = self._after(mark) or cursor
                yield
        # A look at an earlier epoch must not cost the place in the present one.
        others = [one for one in self._cursors if one is not cursor and one.start > number]
        furthest = sorted(others, key=lambda one: one.start)[-1:]
        progress = Progress()
        while cursor.start <= number:
            progress.report(f"seeking in {self._kind}: epoch {cursor.epoch}, item {cursor.start} of {number}")
            self._cursors = furthest  # if the sampler raises, its state is unknown
            epoch = self._next(cursor)
            self._keep(epoch)
            if epoch.number and epoch.end > self.needed_from and self.marks and self.marks.writes:
                if (mark := self._mark(cursor, epoch)) is not None:
                    self.marks.save(mark)
            self._cursors = [*furthest, cursor]
            yield
        self._cursors = [*furthest, cursor]

    def _after(self, mark: EpochMark) -> _Cursor | None:
        """List the epoch of ``mark`` directly. Return the cursor after it, if the mark is confirmed."""
        cursor = _Cursor(self._copy(self._unused), mark.epoch, mark.start)
        refused = self._refused_change
        try:
            with self._changes.trial():
                epoch = self._next(cursor)
                if self._mark(cursor, epoch) != mark:
                    raise LookupError(mark)
        except Exception:  # the script's code too may raise anything if it misses an epoch
            self._refused_change = refused  # without the earlier epochs, the trial shows nothing about that
            return None
        self._keep(epoch)
        return cursor

    def _mark(self, cursor: _Cursor, epoch: _Epoch) -> EpochMark | None:
        """Attributes that no epoch has changed are left out, since they may differ between processes."""
        if (assigned := self._changes.for_mark()) is None:
            return None
        try:
            now = attribute_hashes(cursor.sampler, self._dataset)
            changed = sorted(now.items() - self._unused_hashes.items())
            order = hash_of(epoch.places, self._dataset)
        except Exception:  # pickling may raise anything, and a restart then lists the earlier epochs
            return None
        return EpochMark(epoch.number, epoch.start, fingerprint([order, changed, *assigned]))

    @cached_property
    def _unused_hashes(self) -> dict[str, str]:
        return attribute_hashes(self._copy(self._unused), self._dataset)

    def _keep(self, epoch: _Epoch) -> None:
        epochs = [one for one in self._epochs if one.number != epoch.number] + [epoch]
        self._epochs = [one for one in epochs[:-_KEPT] if one.end > self.needed_from] + epochs[-_KEPT:]

    def _next(self, cursor: _Cursor) -> _Epoch:
        return self._advance(cursor, self._listing(cursor))

    def _listing(self, cursor: _Cursor) -> list[Any]:
        """Return what the sampler yields in the cursor's epoch, or of ``AllShares`` its microbatches."""
        if self._refused_change:
            raise ConfigError(self._refused_change)
        sampler = cursor.sampler
        self.dataset_epoch.number = cursor.epoch
        before = self._confirms_changes and glimpse(self._dataset)
        copies = writes_to_copies(self._dataset, self.dataset_epoch.has_workers)
        with self._changes.listing(cursor.epoch), copies, self.dataset_epoch.files.beginning():
            set_epoch(sampler, cursor.epoch)
            told = self._confirms_changes and glimpse(self._dataset)
            with seeded(self.seed, cursor.epoch):
                if isinstance(sampler, AllShares):
                    listing = sampler.microbatches()
                else:
                    listing = [list(map(int, item)) if self.of_batches else item for item in sampler]
        if self._confirms_changes:
            self._confirm(cursor.epoch, before, told)
        return listing

    def _confirm(self, epoch: int, before: object, told: object) -> None:
        """Judge the listing of ``epoch``, by glimpses of the dataset ``before`` and after ``set_epoch``."""
        if glimpse(self._dataset) != told:
            self.listing_seed = self.seed
        elif told == before:
            return
        begin = partial(self.dataset_epoch.begin, listing_seed=self.listing_seed)
        try:
            confirm_repeat(self._dataset, epoch, begin, self._kind)
        except ConfigError as error:
            self._refused_change = str(error)
            raise

    def _advance(self, cursor: _Cursor, listing: list[Any]) -> _Epoch:
        """Move ``cursor`` past the epoch that has ``listing``, and return that epoch."""
        layout = self._layout
        if not listing:
            raise self._refusal(f"is empty in epoch {cursor.epoch}")
        if layout is None or cursor.start < layout.first:
            places = self._unused.joined(listing) if isinstance(self._unused, AllShares) else listing
        elif batches := self._batches(listing, layout):
            places = layout.places(batches, cursor.start)
        else:
            raise ConfigError(
                f"drop_last leaves no batch of {self._kind} in epoch {cursor.epoch}: lower batch_size "
                f"{layout.batch}"
            )
        epoch = _Epoch(cursor.epoch, cursor.start, places)
        cursor.epoch, cursor.start = epoch.number + 1, epoch.end
        return epoch

    def _batches(self, listing: list[Any], layout: WholeBatches) -> list[list[Any]]:
        if isinstance(self._unused, AllShares):
            return self._unused.each_row_once(layout.kept(listing))
        return layout.kept(batches_of(listing, layout.batch))

    def _copy(self, sampler: Any) -> Any:
        try:
            return copy.deepcopy(sampler, {id(self._dataset): self._dataset})
        except TypeError:
            raise self._refusal("cannot be copied") from None

    def _refusal(self, reason: str) -> ConfigError:
        return ConfigError(
            f"{self._kind} {reason}, so another replica cannot continue it: change that, or give {SHARDED}"
        )


def _original(sampler: Any) -> Any:
    return sampler.original if isinstance(sampler, AllShares) else sampler


def _count_shares(sampler: Any) -> int:
    return sampler.listed.shares if isinstance(sampler, AllShares) else 1
