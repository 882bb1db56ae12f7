"""Supplies batches from iterable data. Each data stream has one shard for each rank, and the ledger records
how many of their batches are trained.

With ``Sharded`` data, shard s of n yields the batches of ``make(s, n)``, and then dummy batches until the
longest shard has ended. With one loader over all data, it yields that loader's batches s, s + n, s + 2n and
so on, counted across epochs. If that loader splits itself by rank, only the streams take turns in this way,
and a rank's share that has ended waits for the other ranks'.

Both train each row once per epoch. Only the second keeps every step full, because a shard cannot know in time
that another has ended unless it reads the same data. There, one reader passes the batches of all streams, so
a replica takes over another's stream without a seek.
"""

import copy
import dataclasses
import math
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cached_property, partial
from itertools import count, takewhile
from pathlib import Path
from typing import Any

import torch.distributed as dist
from msgspec.structs import replace
from torch.utils.data import DataLoader

from ftruntime.observe import inform, say
from ftruntime.protocol._job_seeds import JobSeeds
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ledger import Ledger, SampleRange
from ftruntime.protocol.plan import Plan
from ftruntime.train.model.replica_collectives import largest, of_first_rank, replica_digest

from ._generators import Library, Seeding, present_states
from ._markers import Markers
from ._pass_order import PassOrder
from ._rank_split import declared_parts, for_rank, is_split, reads_first_share, split_otherwise
from ._shard_seeds import ShardSeeds
from ._share_ends import ShareEnds
from .background_reader import BackgroundReader
from .bookmarks import Bookmarks
from .content import fingerprint, leaves, quick_fingerprint, rows, seeded
from .feed import Batch, Feed, FeedState, Share, with_identity
from .shard_lengths import ShardLengths
from .shard_reader import IDLE, ShardReader
from .shards import _SET_EPOCH, LoaderCopies, Sharded

_AUDITED_SHARDS = 16
_MAX_FOREIGN_READERS = 8  # for streams of absent replicas; each may have worker processes
_MAX_CACHED_LAG = 4096  # samples; with a higher max_stream_lag, each stream gets its own reader
_NEAR_STEPS = 3  # reading past the samples of so many steps does not count as a seek
_GIVE_STATE = (
    "give the dataset a state_dict() and load_state_dict() that include its buffers and random generators; "
    "with num_workers, also install torchdata"
)
# Jobs of earlier releases lack these. The first two are fields of ``Seeding``. With the third, the stream
# follows the job's seed and its order is compared. The last is 1 if the ranks' shares wait for each other.
_OF_NEW_JOBS = {"own_seeds": 0, "later_seeds": 0, "checked": 1, "shares_wait": 0}


class IteratedFeed(Feed):
    """Reads the shards of iterable data. ``loader`` is the script's, if it gave one over all data."""

    state: FeedState
    seeks = True
    _seed = 0
    _may_differ = False  # whether the job accepts data that differs between processes
    _share_ends: ShareEnds | None = None

    def __init__(self, data: Sharded, loader: DataLoader[Any] | None = None) -> None:
        self._loader = loader
        self._of_script = present_states()
        self._seed_warnings: list[str] = []
        self._shares = 1  # into how many the loader splits itself: 1, or one for each data-parallel rank
        self._name = "the Sharded data" if loader is None else f"the stream {type(loader.dataset).__name__}"
        self._data = data
        self.batch = data.batch_size
        self._is_whole = loader is not None
        self._announces = False  # whether shards may be unequal, and this process has not said so yet
        self._share_has_ended = False
        self._folder: Path | None = None  # which all hosts reach
        self._on_disk: Path | None = None  # the same, unless that is in an object store
        self._markers = Markers()
        self._reread: set[int] = set()  # the streams that were opened for a proof
        self.state = FeedState("shards", "batch")
        self._readers: dict[int, ShardReader] = {}  # by stream, the least recently used first
        self._background: dict[int, BackgroundReader] = {}  # by stream
        self._cursors: dict[int, int] = {}  # roughly where each stream's reader is; the same at all ranks

    def set_seeds(self, seeds: JobSeeds) -> None:
        self._seed = seeds.order  # a stream's draws decide its order, which a branch must keep

    def skip_sample(self) -> None:
        self._may_differ = True

    def begin_anew(self) -> None:
        self.state.values = {"shards": 0, "batch": 0}
        self._shares, self._share_ends, self._seed_warnings = 1, None, []

    def configure(self, config: JobConfig, ranks: int) -> JobConfig:
        """Return ``config`` with one data stream for each replica, unless the script chose a number. A hash
        of the first batch is added, so that replicas with different data cannot join."""
        config = replace(super().configure(config, ranks), streams=config.streams or config.replicas)
        self._shards = config.streams * ranks
        saved = self.state.values
        shape = {"shards": self._shards, "batch": self.batch}
        if config.origin.ledger and not shape.items() <= saved.items():
            raise ConfigError(
                f"the checkpoint read {saved['shards']} shards in batches of {saved['batch']}, this job has "
                f"{self._shards} and {self.batch}: with iterable data, keep the ranks and the batch size"
            )
        earlier = saved if config.origin.ledger else self.state.earlier
        shape |= self._order(earlier)
        self._carries = earlier is None or "carry" in earlier  # a stored job keeps the order of its rows
        saved.update(shape | {"carry": 1} if self._carries else shape)
        saved.update({key: value for key, value in (earlier or {}).items() if key in _OF_NEW_JOBS})
        if earlier is None:
            saved.update(_OF_NEW_JOBS)
        self._stride = shape.get("stride", 1)
        self._waits = "wait" in shape
        self._announces = self._stride < self._shards
        self._kept = 2 * config.samples_per_step // ranks // self.batch
        self._config = config
        self._is_new = earlier is None
        self.has_one_reader = self._stride == self._shards and config.max_stream_lag <= _MAX_CACHED_LAG
        has_repeated = self._read_first(ranks)
        if earlier is None:
            saved["shares_wait"] = int(self._shares > 1 and self.takes_fillers)
        if saved.get("shares_wait"):
            self._share_ends, self.has_one_reader = ShareEnds(), True
        if earlier is None:  # or a replica would train on data that only the owner of a shard refuses
            if not has_repeated:
                self._check_repeats(0)
            if self._stride < self._shards:
                self._check_repeats(1)
        return with_identity(config, f"first batch {self._identity}")

    def slow_takeover(self) -> str:
        """Return why each failure would stop a constant batch for long, or "". All ranks call it together."""
        if self._is_whole or not largest(not self._can_seek):
            return ""
        return (
            f"{self._name} cannot seek, so after each failure the job would wait until a shard is read again "
            f'from its start: {_GIVE_STATE}. Or give the Trainer batch="constant" to accept that wait, or '
            'batch="elastic" to train smaller steps meanwhile'
        )

    @cached_property
    def _can_seek(self) -> bool:
        return self._open_shard(0).resumes(loads=self._is_whole)

    def first_shape(self) -> tuple[int, ...]:
        shapes = (tuple(getattr(leaf, "shape", ())) for leaf in leaves(self._first))
        return max(shapes, key=math.prod, default=())

    def _read_first(self, ranks: int) -> bool:
        """Read the first batch, and find out whether the loader splits itself among the ``ranks``. Return
        whether every rank has got its batch from two loaders on the way."""
        loader = self._loader
        has_ranks = self._config.ranks_per_replica > 1 and dist.is_initialized()
        if loader is not None and self._carries and has_ranks:
            loader, is_known = for_rank(loader, self.part, ranks)
            self._data = dataclasses.replace(self._data, make=LoaderCopies(loader))
            seeding = self._seeding(0)
            make, alike = partial(self._data.make, 0, 1), seeding and Seeding(job=seeding.job)
            reader = ShardReader(self._name, make, Bookmarks(None, 1), kept=1, seeding=alike)
            self._first, _ = reader.get(0)
            epoch = takewhile(lambda read: read[1] == 0, map(reader.get, count()))
            batches, is_checked = (content for content, _ in epoch), "checked" in self.state.values
            if is_split(batches, self.batch, self.part, is_known, self._is_new, is_checked):
                self._shares = ranks
        elif loader is not None and (parts := declared_parts(loader)) > 1:
            raise split_otherwise(parts)
        else:
            reader = self._open_shard(0)
            self._first, _ = reader.get(0)
            if reader.has_shared_counter:
                self._seed_warnings.append(
                    "holds a multiprocessing.Value, and if that is its epoch, all epochs are alike: "
                    + _SET_EPOCH
                )
        if self._is_new and (seeds := self._shard_seeds(ranks)) is not None:
            chosen = seeds.choose()
            self.state.values.update(own_seeds=int(chosen.own), later_seeds=int(chosen.later))
            self._seed_warnings += seeds.warnings
        has_repeated = False
        if self.state.values.get("own_seeds") and (self._is_new or self._is_whole):
            before = quick_fingerprint(self._first)
            self._first, _ = self._open_shard(0).get(0)
            has_repeated = self._is_new and not largest(quick_fingerprint(self._first) != before)
        self._identity = fingerprint(self._first)
        self._first_hash = quick_fingerprint(self._first) if self._shares == 1 else ""  # that of shard 0
        if self._shares > 1:
            self._identity = replica_digest(self._identity.encode())
        elif self._is_new and not self._is_whole and largest(self._identity != of_first_rank(self._identity)):
            raise ConfigError(
                "shard 0 begins with another batch at each rank: split and seed it by the arguments "
                "of Sharded's function, not by the rank, which is the same in every replica"
            )
        return has_repeated

    def _shard_seeds(self, ranks: int) -> ShardSeeds | None:
        """Return None if all shards take turns in one loader, whose batches each have their own draws."""
        loaders = self._shards // self._stride
        if loaders == self._shares == 1:
            return None
        part = self.part if ranks > 1 and dist.is_initialized() else None
        make_all = None if self._is_whole else partial(self._data.make, 0, 1)
        return ShardSeeds(
            lambda shard: self._data.make(shard % loaders, loaders),
            make_all,
            self.batch,
            self._of_script,
            part,
            ranks,
        )

    def _seeding(self, shard: int) -> Seeding | None:
        values = self.state.values
        if "own_seeds" not in values:
            return None
        loader = self.part % self._shares if self._is_whole else shard
        seed = self._seed if "checked" in values else 0
        return Seeding(loader, Library(values["own_seeds"]), Library(values["later_seeds"]), seed)

    def _order(self, earlier: dict[str, int] | None) -> dict[str, int]:
        """Choose how batches are divided among the data shards, and return that choice as the key of a dict.

        With "stride", the shards take turns reading one loader. With "wait", short shards wait for the
        longest. If the dict is empty, each shard restarts as soon as it ends. A resumed job keeps its
        ``earlier`` choice, because its ledger depends on that choice.
        """
        if self._is_whole and (earlier is None or "stride" in earlier):
            return {"stride": self._shards}
        if earlier is None:
            waits = self.takes_fillers if self._data.wait is None else self._data.wait
            return {"wait": 1} if waits and self._shards > 1 else {}
        if earlier.get("stride", 1) > 1:
            raise ConfigError("the job was trained on one loader, whose order Sharded lacks: give that again")
        if "wait" in earlier and self._data.wait is False:
            raise ConfigError("wait is False, but the job's shards have waited for each other: leave it out")
        return {"wait": 1} if "wait" in earlier else {}

    def open(self, config: JobConfig, share: Share, checkpoints: Path | None = None) -> None:
        """Start the loaders of this rank's shards, and check their first batches."""
        super().open(config, share)
        self._on_disk = checkpoints / "loaders" / self._identity if checkpoints else None
        self._folder = self.bucket / "loaders" / self._identity if self.bucket else self._on_disk
        self._own = range(share.replica, config.stream_count, config.replicas)
        if share.replica == 0 and self._seeding(0) is None:
            self._check_stored_seeds()
        if share.replica == share.part == 0:
            self._warn(config)
        for stream in self._own:
            self._check_first(self._shard(stream), self._reader(stream).get(0)[0])

    def _check_stored_seeds(self) -> None:
        """Find out, once for a job of an earlier release, whether its shards share their random numbers."""
        if (seeds := self._shard_seeds(self._share.ranks)) is None:
            return
        is_first_rank = not (dist.get_rank() if dist.is_initialized() else self._share.part)
        is_due = is_first_rank and (not self._folder or self._markers.create(self._folder / "seeds-checked"))
        if of_first_rank(is_due) and seeds.were_shared():
            self._seed_warnings.append(
                "draws the same random numbers in all shards, since the job keeps the order of the release "
                "with which it began: for different ones, export the model and begin a new job with it"
            )

    def batches(self, ranges: Sequence[SampleRange], plan: Plan | None) -> list[Batch]:
        """Return this rank's batches; prefetching is left to the script's loaders. The warm-up gets copies of
        the first batch, so that it does not advance any loader."""
        if plan is None:
            return [self._batch(copy.deepcopy(self._first), 0) for _ in self._microbatches(ranges)]
        batches = self._read(ranges, plan.base.ledger)
        for stream in self._reread - {*self._own, *(r.stream for r in ranges)}:
            self._drop(stream)  # it may have worker processes
        self._reread.clear()
        if self._announces:
            self._announce_end(batches)
        if self._shares > 1 and not (self._share_has_ended or self._share_ends):
            self._announce_unequal_shares()
        return batches

    def reread(self, ranges: Sequence[SampleRange]) -> list[Batch]:
        self._reread.update(r.stream for r in ranges)
        return self._read(ranges, None)

    def _read(self, ranges: Sequence[SampleRange], ledger: Ledger | None) -> list[Batch]:
        batches = self._get_all(ranges, ledger)
        self._cursors.update(self._starts(ranges, ledger))
        if self.has_one_reader and ledger:
            cursors = [self._number(*cursor) for cursor in enumerate(ledger)]
            self._reader(0).forget(lambda number: number < cursors[number % len(cursors)])
        foreign = [stream for stream in self._readers if stream not in self._own]
        for stream in foreign[: -max(_MAX_FOREIGN_READERS, len(ranges))]:
            self._drop(stream)
        return batches

    def _get_all(self, ranges: Sequence[SampleRange], ledger: Ledger | None) -> list[Batch]:
        while True:
            batches = [self._get(*first, ledger) for first in self._microbatches(ranges)]
            if not self.must_read_again():
                return batches

    def must_read_again(self) -> bool:
        """Return whether the latest read or seek must be repeated, because it has passed the end of an epoch.
        All ranks of the replica call it together."""
        return self._share_ends is not None and self._share_ends.must_read_again(self._reader(0))

    def _get(self, stream: int, index: int, ledger: Ledger | None) -> Batch:
        number = self._number(stream, index)
        if stream in self._background:
            return self._batch(*self._background[stream].get(number))
        return self._batch(*self._reader(stream).get(number, self._oldest(ledger)))

    def _number(self, stream: int, index: int) -> int:
        """Return the number that the reader of ``stream`` has for the batch with sample ``index``."""
        number = index // (self.batch * self._share.ranks)
        return number * self._config.streams + stream if self.has_one_reader else number

    def _oldest(self, ledger: Ledger | None) -> float:
        """Return the first untrained batch of the reader that all streams share, or infinity."""
        cursors = enumerate(ledger or ()) if self.has_one_reader else ()
        return min((self._number(*cursor) for cursor in cursors), default=math.inf)

    def _starts(self, ranges: Sequence[SampleRange], ledger: Ledger | None) -> list[tuple[int, int]]:
        """Return the (stream, index) at which readers must be for ``ranges``, in the order of reading."""
        cursors = dict(enumerate(ledger or ())) if self.has_one_reader else {}
        cursors |= {r.stream: r.start for r in sorted(ranges, reverse=True)}
        return sorted(cursors.items(), key=lambda cursor: self._number(*cursor))

    def own_ranges(self, ledger: Ledger) -> list[SampleRange]:
        """Return an empty range at the cursor of each of this replica's streams."""
        return [SampleRange(stream, ledger[stream], 0) for stream in self._own]

    def is_near(self, ranges: Sequence[SampleRange], ledger: Ledger | None) -> bool:
        """Return whether ``ranges`` can be read without a seek. All ranks of a replica get one answer."""
        reach = _NEAR_STEPS * self._config.samples_per_step
        starts = self._starts(ranges, ledger)
        return all(0 <= start - self._cursors.get(stream, math.inf) <= reach for stream, start in starts)

    def seek(self, ranges: Sequence[SampleRange], ledger: Ledger | None) -> Iterator[None]:
        """Move the readers to ``ranges``, and yield after each batch on the way."""
        for stream, start in self._starts(ranges, ledger):
            if stream in self._background:
                self._drop(stream)
            yield from self._reader(stream).seek(self._number(stream, start), self._oldest(ledger))
        self._cursors.update(self._starts(ranges, ledger))

    def follow_lagging(self, plan: Plan) -> dict[int, bool]:
        """Keep background readers at the streams that lag because their replicas are absent or have several.
        Returns whether each has arrived. The streams are the same at all ranks of a replica."""
        config, ledger = self._config, plan.base.ledger
        present = plan.ranges_by_replica()
        dealt = {r.stream for r in present.get(self._share.replica, ())}
        served = {replica for replica in present if replica + config.replicas >= config.streams}
        arrived = {}
        for stream in (s for s in range(config.streams) if s not in self._own):
            lags = max(ledger) - ledger[stream] > config.max_stream_lag
            if stream not in dealt and (stream in served or stream in self._readers):
                self._drop(stream)
            elif stream in self._background:
                number = self._number(stream, ledger[stream])
                reached = self._background[stream].follow(number)
                arrived[stream] = reached is not None and 0 <= number - reached <= self._kept
                self._cursors[stream] = ledger[stream]
            elif lags and stream not in dealt and len(self._background) < _MAX_FOREIGN_READERS:
                self._background[stream] = BackgroundReader(partial(self._reader, stream))
        return arrived

    def _drop(self, stream: int) -> None:
        if not self.has_one_reader:
            self._readers.pop(stream, None)
            self._cursors.pop(stream, None)
        if stream in self._background:
            self._background.pop(stream).close()

    def numbered_batches(self, ranges: Sequence[SampleRange]) -> Iterator[tuple[int, int, Batch]]:
        """Yield (shard, number in the shard, batch) for each of this rank's batches, except dummy batches."""
        batches = self._get_all(ranges, None)
        for (stream, index), batch in zip(self._microbatches(ranges), batches, strict=True):
            if batch.samples:
                yield self._shard(stream), index // (self.batch * self._share.ranks), batch

    def probe(self) -> dict[str, str]:
        """Return a hash of each data shard's first batch, for at most ``_AUDITED_SHARDS`` shards."""
        found = {}
        for shard in range(self.part % self._shares, min(self._shards, _AUDITED_SHARDS), self._shares):
            with suppress(Exception):
                first, _ = self._open_shard(shard).get(0)
                found[f"the first batch of shard {shard} of {self._shards}"] = fingerprint(first)
        return found

    def close(self) -> None:
        self._readers.clear()
        for stream in list(self._background):
            self._drop(stream)

    def _batch(self, content: Any, epoch: int) -> Batch:
        if content is IDLE:
            return Batch(copy.deepcopy(self._first), 0, epoch)
        batch_first = rows(self._first) == self.batch  # then the short last batch of an epoch can be counted
        return Batch(content, (batch_first and rows(content)) or self.batch, epoch)

    def _shard(self, stream: int) -> int:
        return stream * self._share.ranks + self._share.part

    def _folder_of(self, part: int | str) -> Path | None:
        """Return the folder for the saved loader positions of data shard ``part``, or for the shards' lengths
        if ``part`` is "lengths". Each way of dividing batches among shards has its own folder."""
        order = "-strided" if self._stride > 1 else "-waiting" if self._waits else ""
        order += "-carried" if self._carries else ""
        if seeding := self._seeding(0):
            order += f"-seeds-{seeding.own:d}{seeding.later:d}"
        return self._folder / f"{part}-of-{self._shards}{order}" if self._folder else None

    def _bookmarks(self, shard: int) -> Bookmarks:
        folder, every = self._folder_of(shard), self._data.bookmark_every * self._stride // self._shares
        on_disk = self._on_disk / folder.name if self._on_disk and folder else None
        return Bookmarks(on_disk, every, folder if self.bucket else None)

    def _reader(self, stream: int) -> ShardReader:
        if self.has_one_reader:
            stream = 0
            self._readers[0] = self._readers.get(0) or self._open_all()
        shard = self._shard(stream)
        reader = self._readers.pop(stream, None) or self._open_shard(shard, self._bookmarks(shard))
        self._readers[stream] = reader
        return reader

    def _open_all(self) -> ShardReader:
        """Return a reader of this rank's batches in all streams, which caches those of lagging streams."""
        _, part, ranks = self._share
        config = self._config
        kept = self._number(0, config.max_stream_lag + _NEAR_STEPS * config.samples_per_step)
        name = self._name if self._is_whole else "shard 0 of 1"
        make, turn = partial(self._data.make, 0, 1), (part // self._shares, ranks // self._shares)
        marks = self._bookmarks(part)
        return ShardReader(name, make, marks, kept, *turn, None, self._carries, **self._rules(name, 0, marks))

    def _rules(self, name: str, shard: int, bookmarks: Bookmarks) -> dict[str, Any]:
        """Return the last arguments of a reader. One without bookmarks is only a trial."""
        loader = self.part % self._shares if self._is_whole else shard
        compares = "checked" in self.state.values and bookmarks.places and not self._may_differ
        folder = self._folder / f"order-{loader}" if compares and self._folder else None
        remedy = "let it shuffle by a seeded generator, or by its epoch"
        return {
            "seeding": self._seeding(shard),
            "starts": self._share_ends.starts if self._share_ends else None,
            "order": PassOrder(name, folder, remedy) if folder else None,
        }

    def _open_shard(self, shard: int, bookmarks: Bookmarks | None = None) -> ShardReader:
        bookmarks = bookmarks or Bookmarks(None, 1)
        make = partial(self._data.make, shard // self._stride, self._shards // self._stride)
        name = f"shard {shard} of {self._shards}"
        lengths = ShardLengths(self._folder_of("lengths"), self._shards, self._count)
        others = partial(lengths.of_others, shard) if self._waits else None
        turn = shard % self._stride // self._shares, self._stride // self._shares
        rules = self._rules(name, shard, bookmarks)
        return ShardReader(name, make, bookmarks, self._kept, *turn, others, self._carries, **rules)

    def _count(self, shard: int, epoch: int, begins: int, passes: int) -> Iterator[int]:
        return self._open_shard(shard, self._bookmarks(shard)).count(epoch, begins, passes)

    def _check_repeats(self, shard: int) -> None:
        first = self._open_shard(shard).get(0)[0] if shard else self._first
        again = self._open_shard(shard).get(0)[0]
        if quick_fingerprint(first) != quick_fingerprint(again):
            raise ConfigError(
                "the loader begins with another batch each time it is built: give it a fixed seed"
            )
        self._check_first(shard, first)
        if shard and "litdata" in sys.modules:
            with seeded():
                loader = self._data.make(shard, self._shards)
            if reads_first_share(loader):
                raise ConfigError(
                    f"litdata splits shard {shard} again by WORLD_SIZE, so rows would be left out: give the "
                    "Trainer litdata's loader over all the data, without Sharded"
                )

    def _check_first(self, shard: int, content: Any) -> None:
        if shard >= self._stride and quick_fingerprint(content) == self._first_hash:
            raise ConfigError(
                f"shards 0 and {shard} have the same first batch: Sharded's function must split the data "
                "by its arguments (shard, shards), or seed its sampling by the shard"
            )

    def _announce_end(self, batches: list[Batch]) -> None:
        """Print that a data shard has run out, and whether it now waits or restarts. The message is printed
        only once for shards of the same length."""
        if self._waits and all(batch.samples for batch in batches):
            return
        then = "begins again, even if others have rows left"
        if self._waits:
            then = "waits for longer ones, so steps have fewer samples until the epoch ends"
        for stream, reader in self._readers.items():
            if not reader.length:
                continue
            self._announces = False
            if self._folder is None or self._markers.create(self._folder / f"ended-after-{reader.length}"):
                say(
                    f"shard {self._shard(stream)} of {self._shards} ends after {reader.length} "
                    f"batches and {then}. Keep shards equally long, or begin a job with one DataLoader over "
                    "all the data"
                )

    def _announce_unequal_shares(self) -> None:
        """Warn if this rank's share has ended, and another rank's has ended earlier."""
        length = max(reader.length for reader in self._readers.values())
        self._share_has_ended = length > 0
        if not (length and self._folder and self._markers.create(self._folder / f"ended-after-{length}")):
            return
        names = (name for name in self._markers.names(self._folder) if name.startswith("ended-after-"))
        lengths = sorted(int(name.rpartition("-")[2]) for name in names)
        if len(lengths) > 1:
            say(
                f"the ranks' shares of {self._name} have {lengths[0]} to {lengths[-1]} batches, so a "
                "short one is trained more often: make them equal, or turn the split by rank off"
            )

    def _warn(self, config: JobConfig) -> None:
        if not (dist.is_initialized() and dist.get_rank()):
            for warning in self._seed_warnings:
                say(f"{self._name} {warning}")
        if not self._carries and reads_first_share(self._loader):
            say(
                f"litdata gives this job only the first rank's share of {self._name}, and the job keeps the "
                "order with which it began: to train all rows, export the model and begin a new job with it"
            )
        if self._shares > 1:
            inform(
                f"{self._name} begins with other rows at each of {self._shares} ranks, so it is not split "
                "among them again: as under torchrun, each trains all that its loader gives"
            )
        elif self._stride > 1:
            say(
                f"each of {self._shards} shards reads all the iterable data and keeps its part; to "
                "read it once, give Sharded(lambda shard, shards: <the loader of that shard>, batch_size)"
            )
        if self._announces and not self._waits and self._data.wait is None and not self.takes_fillers:
            say(
                "in a pipeline or a Job, a shard that ends begins again alone, so rows of a short "
                "one are trained more often; to train each once in an epoch, begin the job with one "
                "DataLoader over all the data, or with Sharded(wait=True) and a loop for dummy batches"
            )
        if self._is_new and not self._can_seek:
            say(f"{self._name} cannot seek, so a restart reads its whole epoch so far again: {_GIVE_STATE}")
        if self._folder is None and config.replicas > 1:
            say("FTHSDP_CHECKPOINTS is not set: a restarted replica reads its shards from the start")
