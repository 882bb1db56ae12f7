"""Decides, once for a job, which generators its shards of a stream must not share.

A stream that shuffles and then splits needs the same numbers in all shards, and one that augments needs
different ones. A script says which by its seeds, but ``seed + rank`` is the same in every replica. So:

| the generator, once the loader is made | its seed |
|---|---|
| The stream seeds it by shard. | the stream's |
| It differs between the data-parallel ranks. | one for each shard, unless it shuffles before the split |
| It is equal at these ranks. | one for all shards |
| A replica has only one such rank. | one for each shard, if that changes only what all shards had alike |
"""

import multiprocessing
import random
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial, reduce
from itertools import count, islice, pairwise
from operator import or_
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import torch
from torch.utils.data import DataLoader, get_worker_info

from ftruntime.train.model.replica_collectives import first_given, largest, largest_each, of_first_rank

from ._generators import (
    ALL,
    NONE,
    Keys,
    Library,
    Seeding,
    States,
    differing,
    present_keys,
    present_states,
    set_states,
)
from ._pass_state import persistent_loader
from ._passes import END, Passes
from ._progress import Progress
from ._rank_split import row_of
from .content import leaves, quick_fingerprint, seeded
from .workers import inner_loader

_BATCHES: Final = 3
_SAMPLED_BATCHES: Final = 32  # in which repeated rows are searched
_MAX_COMMON: Final = 0.05  # of those rows; windows that are sampled with replacement meet by chance
_SWAPPED_ROWS: Final = 12  # so many different values are not equal in two shards by chance
_MAX_FIELDS: Final = 8  # of a row, which may be a long list of tokens; the rest count as one
_WINDOW: Final = 1 << 15  # draws
_SEEDS: Final = 8  # every second seed leaves two shuffled files in their places
_NAMES: Final = {Library.TORCH: "torch", Library.NUMPY: "np.random", Library.PYTHON: "random"}


class _Point(NamedTuple):
    """Where the generators are. ``sequences`` has the lowest of each one's next ``_WINDOW`` numbers. That is
    equal in shards which share a seed, even if one is a few draws ahead. Only the last point needs it."""

    keys: Keys
    sequences: Keys


def _present_point() -> _Point:
    states = present_states()
    lowest = (
        torch.empty(_WINDOW, dtype=torch.int32, device="cpu").random_().numpy().min(),
        np.frombuffer(np.random.bytes(4 * _WINDOW), np.uint32).min(),
        np.frombuffer(random.randbytes(4 * _WINDOW), np.uint32).min(),
    )
    set_states(states)
    return _Point(present_keys(), tuple(map(int, lowest)))


class _Reading(NamedTuple):
    """The first batches of a shard.

    made:    the keys of the generators after ``make``
    trace:   where they are before the first batch and after each, in the first worker if there are workers
    fields:  for each field of a row, its hash in each row
    used:    the generators of the rank's own process that have changed, also in ``make``
    """

    made: Keys
    trace: list[_Point]
    batches: list[str]
    fields: list[list[str]]
    workers: int
    is_persistent: bool
    used: int

    @property
    def drawn(self) -> Library:
        return reduce(or_, (differing(a.keys, b.keys) for a, b in pairwise(self.trace)), NONE)

    @property
    def drawn_later(self) -> Library:
        """The generators from which batches after the first draw."""
        return self._replace(trace=self.trace[1:]).drawn

    def apart(self, other: _Reading) -> Library:
        """Return the generators that end with another seed than in ``other``."""
        return differing(self.trace[-1].sequences, other.trace[-1].sequences)

    def draws_otherwise(self, other: _Reading) -> bool:
        return self.batches != other.batches or bool(self.drawn & self.apart(other))


@dataclass(eq=False)
class ShardSeeds:
    """Compares the first batches of two shards under several seeds. All ranks of a replica use it together.

    make:       builds the loader of shard 0 or 1, or this rank's share if the stream splits itself
    make_all:   builds one loader of all shards; None if the stream splits itself
    of_script:  the states of the generators when the script made its Trainer
    part:       this rank's data-parallel index, or None if there is no other
    parts:      the number of data-parallel ranks
    warnings:   what the user must check, after ``choose``
    """

    make: Callable[[int], Any]
    make_all: Callable[[], Any] | None
    batch: int
    of_script: States
    part: int | None
    parts: int

    def __post_init__(self) -> None:
        self.warnings: list[str] = []
        self._alike: _Reading | None = None  # of this rank's own shard, with one seed for all shards
        self._trials = count(1)
        self._readings: dict[tuple[int, Seeding | None, int], _Reading] = {}
        self._progress = Progress()

    def choose(self) -> Seeding:
        own = self._harmless() if self.part is None else self._as_the_ranks()
        if self.part is None or largest(self.part):  # a dry run may have no process for a second share
            self._warn_of_shared(own)
        return Seeding(0, own, self._seeded_in_the_pass() & ~own)

    def were_shared(self) -> bool:
        """Return whether ``SharedGenerators`` gives shards the same draws, where a new job's would differ."""
        own = self.choose().own
        first, second = self._read(0, own), self._read(1, own)
        apart = first.drawn & first.apart(second)
        if not apart or first.is_persistent:  # such workers lose their seeds in the second epoch
            return bool(apart)
        stored = self._read_with(0, None)
        if first.workers and differing(stored.trace[0].keys, self._read_with(1, None).trace[0].keys) == ALL:
            return False  # by the loader's ``generator=``
        return bool(apart & first.apart(stored))

    def _as_the_ranks(self) -> Library:
        """Return the generators that would differ between the ranks of a plain loop."""
        with seeded():
            set_states(self.of_script)
            self.make(0)
            keys = present_keys()
        apart = differing(keys, self._of_part(0, keys, Keys))
        is_shared = largest_each(*(bool(self.part) and library not in apart for library in Library))
        own = Library(sum(library for library, shared in zip(Library, is_shared, strict=True) if not shared))
        if not largest(bool(apart)):  # also in a dry run in which only one share has a process
            return NONE
        if not self._moves_rows(own):
            return own
        moving = NONE
        for library in filter(self._moves_rows, own):
            if self._repeats_rows(library) or self._swaps_rows(library):
                own &= ~library
            elif self._may_shuffle_all(library):
                own &= ~library
                self._warn_of_same(library)
            else:
                moving |= library
        self._warn_of_own(moving)
        return own

    def _harmless(self) -> Library:
        """Return the generators that provide only values which all shards would have alike."""
        alike, apart = self._read(0), self._read(0, ALL)
        own = NONE
        if apart.draws_otherwise(alike):
            for library in differing(alike.made, apart.made):  # ``make`` has seeded the others
                keeps_rows = (set(self._kept_fields(library, seed)) == {True} for seed in range(_SEEDS))
                if self._read(0, library).draws_otherwise(alike) and all(keeps_rows):
                    own |= library
        self._warn_of_own(own)  # the first shuffle may come only after a pass over the files
        return own

    def _moves_rows(self, libraries: Library) -> bool:
        """Return whether some seed of ``libraries`` gives a shard other rows, and not only other noise."""
        return any(
            self._read_with(0, Seeding(seed, libraries)).batches != self._read(0).batches
            and not any(self._kept_fields(libraries, seed))
            for seed in range(_SEEDS if libraries and self._may_depend_on(libraries) else 0)
        )

    def _may_depend_on(self, libraries: Library) -> bool:
        """Return whether each rank must try all seeds. Torch's generator always needs that, since
        ``torch.initial_seed()`` reads it without a draw.

        A stream that draws from a copy of a generator, or restores it, shows that only in its batches. So
        the ranks divide the seeds among them: eight ranks need one reading for all, and two need four.
        """
        assert self.part is not None
        if Library.TORCH in libraries:
            return True
        shard = min(self.part, 1)
        if self._alike is None:
            self._alike = self._observe(shard, Seeding(shard))
            self._remember(self._alike, NONE)
        if largest(libraries & self._alike.used):
            return True
        seeds = [first + self.part for first in range(0, _SEEDS, self.parts)]
        trials = [self._observe(shard, Seeding(seed, libraries)) for seed in seeds]
        if largest(any(trial.batches != self._alike.batches for trial in trials)):
            return True
        self._remember(trials[0], libraries)
        return False

    def _remember(self, reading: _Reading, own: Library) -> None:
        """Keep what the first two data-parallel ranks have read of their shards, each with its own seed."""
        for shard in (0, 1):
            if found := first_given(msgspec.json.encode(reading).decode() if self.part == shard else ""):
                key = shard, Seeding(shard, own), _BATCHES
                self._readings.setdefault(key, msgspec.json.decode(found.value, type=_Reading))

    def _warn_of_own(self, own: Library) -> None:
        if own:
            self.warnings.append(
                f"gets another seed of {_named(own)} in each shard: if it shuffles before it splits, "
                "give that shuffle a generator with a fixed seed, or rows will be repeated"
            )

    def _warn_of_shared(self, own: Library) -> None:
        """Warn if later batches draw from a generator that the shards share, as a shuffle of files does not.
        The script may seed it by the rank where that cannot be seen: in a worker, or after the Trainer."""
        first, second = self._read(0, own), self._read(1, own)
        self._warn_of_same(first.drawn_later & ~first.apart(second))

    def _warn_of_same(self, drawn: Library) -> None:
        if drawn:
            self.warnings.append(
                f"draws the same numbers from {_named(drawn)} in all shards, which is right only for a "
                "shuffle before the split: seed all other draws by the shard, in the function of Sharded"
            )

    def _seeded_in_the_pass(self) -> Library:
        """Return the generators that the stream seeds by shard once its pass has begun."""
        first = self._read(0)
        found = NONE
        if first.workers and not first.is_persistent:  # new workers do it again
            return found
        for library in first.drawn & first.apart(self._read(1)):
            other = self._read(0, Library.TORCH if first.workers else library)
            if (first.workers or other.batches == first.batches) and library not in first.apart(other):
                found |= library
        return found

    def _kept_fields(self, library: Library, seed: int = 0) -> list[bool]:
        """Return, for each field that tells the shards apart, whether another ``seed`` leaves it as it is."""
        other = self._read_with(0, Seeding(seed, library))
        pairs = zip(self._read(0).fields, self._read(1).fields, strict=False)
        return [field in other.fields for field, of_second in pairs if field != of_second]

    def _repeats_rows(self, library: Library) -> bool:
        """Return whether a field that is unique with one seed for all shards repeats with one for each."""
        readings = (self._read(shard, own, _SAMPLED_BATCHES) for own in (NONE, library) for shard in (0, 1))
        for first, second, own_first, own_second in zip(*(one.fields for one in readings), strict=False):
            is_unique = len({*first, *second}) == len(first) + len(second)
            if is_unique and len(set(own_first) & set(own_second)) > _MAX_COMMON * len(own_first):
                return True
        return False

    def _swaps_rows(self, library: Library) -> bool:
        """Return whether the two shards begin with the same rows under two different seeds. That shows a
        shuffle of large files, in which they would meet only long after the sampled batches."""
        batches = max(_BATCHES, -(-_SWAPPED_ROWS // self.batch))
        of_first: set[tuple[str, ...]] = set()
        of_second: set[tuple[str, ...]] = set()
        for seed in range(_SEEDS):
            first, second = (self._read_with(shard, Seeding(seed, library), batches) for shard in (0, 1))
            if first.batches == second.batches:  # it samples, and has no split
                return False
            for one, other in zip(first.fields, second.fields, strict=False):
                if len({*one, *other}) == len(one) + len(other):
                    of_first.add(tuple(one))
                    of_second.add(tuple(other))
            if of_first & of_second:
                return True
        return False

    def _may_shuffle_all(self, library: Library) -> bool:
        """Return whether ``library`` is drawn only at the start, where it picks the same rows with and
        without the split. So does a shuffle of more files than ``_swaps_rows`` can try."""
        first = self._read(0, library)
        is_split = self._read(0).batches != self._read(1).batches
        if self.make_all is None or not is_split or first.drawn_later & first.apart(self._read(0)):
            return False
        whole = _Observer(self.make_all).read(Seeding(0, library), _BATCHES, self.batch)
        return of_first_rank(whole.batches) == first.batches

    def _read(self, shard: int, own: Library = NONE, batches: int = _BATCHES) -> _Reading:
        return self._read_with(shard, Seeding(shard, own), batches)

    def _read_with(self, shard: int, seeding: Seeding | None, batches: int = _BATCHES) -> _Reading:
        key = shard, seeding, batches
        if key not in self._readings:
            read = self._observe(shard, seeding, batches)
            self._readings[key] = read if self.part is None else self._of_part(shard, read, _Reading)
        return self._readings[key]

    def _observe(self, shard: int, seeding: Seeding | None, batches: int = _BATCHES) -> _Reading:
        read = _Observer(partial(self.make, shard)).read(seeding, batches, self.batch)
        purpose = "to find seeds with which replicas get different samples"
        self._progress.report(
            f"reading the stream's first batches {purpose}: {next(self._trials)} reads so far"
        )
        return read

    def _of_part(self, part: int, own: Any, kind: Any) -> Any:
        """Return at all ranks the value ``own`` of the data-parallel rank ``part``. The others have read
        their loaders too, since these may use collectives. A dry run may have no process for that rank."""
        found = first_given(msgspec.json.encode(own).decode() if self.part == part else "")
        return of_first_rank(own) if found is None else msgspec.json.decode(found.value, type=kind)


def _named(libraries: Library) -> str:
    return " and ".join(_NAMES[library] for library in libraries)


class _Observer:
    """Reads a loader as the training would, and notes the generators' keys where the batches are made."""

    def __init__(self, make: Callable[[], Any]) -> None:
        self._make = make
        self._made: Keys = (0,) * len(Library)
        self._before = self._made
        self._loader: DataLoader[Any] | None = None  # if it has workers

    def _observed(self) -> Any:
        self._before = present_keys()
        made = self._make()
        self._made = present_keys()
        loader = inner_loader(getattr(made, "dataset", made))
        loader = made if loader is None else loader
        if isinstance(loader, DataLoader) and loader.num_workers:
            self._loader = loader
            self._in_worker = _WorkerTrace()
            self._given = loader.worker_init_fn, loader.collate_fn
            loader.worker_init_fn = partial(self._in_worker.start, loader.worker_init_fn)
            loader.collate_fn = partial(self._in_worker.collate, loader.collate_fn)
        return made

    def read(self, seeding: Seeding | None, wanted: int, batch: int) -> _Reading:
        passes = Passes("the stream", self._observed, True, seeding, stored=False)

        def point() -> _Point:
            with passes.generators.active():
                return _Point(present_keys(), ())

        trace, batches = [], []
        rows: list[list[str]] = []
        workers = 0
        with suppress(Exception):  # the training reports it, at the rank and the step that it concerns
            passes.begin(0)
            trace.append(point())
            workers = 0 if self._loader is None else self._loader.num_workers
            for offset in range(max(wanted, workers + 1)):  # up to the first worker's second batch
                if (content := passes.read(offset)) is END:
                    break
                trace.append(point())
                batches.append(quick_fingerprint(content))
                for index in range(batch):
                    values = leaves(row_of(content, index, batch))
                    rows.append(
                        [*map(quick_fingerprint, islice(values, _MAX_FIELDS)), quick_fingerprint([*values])]
                    )
        with passes.generators.active():
            trace.append(_present_point())
        used = reduce(or_, (differing(self._before, point.keys) for point in trace))
        is_persistent = False
        if self._loader is not None:
            self._loader.worker_init_fn, self._loader.collate_fn = self._given  # ``make`` may keep it
            is_persistent = persistent_loader(self._loader) is not None
            trace = self._in_worker.points()
        fields = list(map(list, zip(*rows, strict=False)))
        trace = trace or [_Point(self._made, self._made)]
        return _Reading(self._made, trace, batches, fields, workers, is_persistent, int(used))


class _WorkerTrace:
    """Notes the keys of the first worker in shared memory, at its start and after its first two batches."""

    def __init__(self) -> None:
        self._unused = [multiprocessing.RawArray("q", 2 * len(Library)) for _ in range(3)]

    def start(self, worker_init_fn: Callable[[int], None] | None, worker: int) -> None:
        if worker_init_fn is not None:
            worker_init_fn(worker)
        self._note()

    def collate(self, collate_fn: Callable[[Any], Any], samples: Any) -> Any:
        batch = collate_fn(samples)
        self._note()
        return batch

    def _note(self) -> None:
        info = get_worker_info()
        if info is not None and not info.id and self._unused:
            keys, sequences = _present_point()
            self._unused.pop(0)[:] = keys + sequences  # only the worker's own copy of the list gets shorter

    def points(self) -> list[_Point]:
        noted = (tuple(numbers) for numbers in self._unused if any(numbers))
        return [_Point(numbers[: len(Library)], numbers[len(Library) :]) for numbers in noted]
