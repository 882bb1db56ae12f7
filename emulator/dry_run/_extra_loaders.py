"""Reads a stream with further loaders, which only a dry run builds, to check the samples that ranks are fed.

The first batches of other ranks' shards are read too: the real job may refuse one of them, and all processes
must find the same batches there. The time for all this is limited, because a loader for real data fills a
shuffle buffer before its first batch, which takes seconds.
"""

import random
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from ftruntime.driver.worker import Fed
from ftruntime.train.feeds import Batch
from ftruntime.train.feeds.content import quick_fingerprint
from ftruntime.train.feeds.iterated import _AUDITED_SHARDS, IteratedFeed
from ftruntime.train.feeds.shard_reader import IDLE, ShardReader
from ftruntime.train.model.replica_collectives import largest

from .report import SURVEY_S, OpenedShards

# For each process. Its start may take ``SURVEY_S`` of this, and the rest is for shards that it takes over.
LIMIT_S: Final = 30.0
MAX_READERS: Final = 4  # each may have worker processes
Found = Callable[[str], object]


class ExtraLoaders:
    """Builds further loaders of ``feed``. ``spent_s`` adds up the times until their first wanted batches."""

    def __init__(self, feed: IteratedFeed) -> None:
        self.feed = feed
        self.spent_s = 0.0

    def open(self, shard: int, number: int = 0) -> ShardReader:
        """Return a reader that knows no bookmark, and has read ``shard`` up to its batch ``number``."""
        began_s = time.monotonic()
        try:
            reader = self.feed._open_shard(shard)
            reader.get(number)
        finally:
            self.spent_s += time.monotonic() - began_s
        return reader


def batch_hash(reader: ShardReader, number: int = 0) -> str:
    """Return the hash of a batch, or "" for a dummy batch."""
    content, _ = reader.get(number)
    return "" if content is IDLE else quick_fingerprint(content)


def common_firsts(loaders: ExtraLoaders, limit_s: float) -> tuple[dict[int, str], bool]:
    """Return hashes of the first batches of shards that other processes read too, and whether ``limit_s``
    was enough for all. A batch that differs at its second reading proves nothing, and is left out.

    All ranks of a replica call this together, and stop together, since a loader may use collectives.
    """
    firsts: dict[int, str] = {}
    feed = loaders.feed
    count = min(feed._shards, _AUDITED_SHARDS)
    # Shard 0 comes last, because the job compares its first batch anyway.
    for lowest in reversed(range(0, count, feed._shares)):
        if largest(loaders.spent_s > limit_s):
            return firsts, False
        if (shard := lowest + feed.part % feed._shares) < count:
            with suppress(Exception):  # the rank of that shard reports it, or ``survey``
                if (first := batch_hash(loaders.open(shard))) == batch_hash(loaders.open(shard)):
                    firsts[shard] = first
    return firsts, True


def survey(loaders: ExtraLoaders, index: int, processes: int, found: Found) -> OpenedShards:
    """Read the first batch of this process's share of the shards, as their own ranks would. ``index`` is its
    number among ``processes``. ``found`` gets a line about the first shard that a rank would refuse."""
    feed = loaders.feed
    shards = list(range(index, feed._shards, processes))
    # If the time runs out, the last shard and a sample of the others say most.
    order = shards[-1:] + random.Random(0).sample(shards[:-1], len(shards[:-1]))
    firsts: dict[int, str] = {}
    for shard in order:
        try:
            reader = loaders.open(shard)
            feed._check_first(shard, reader.get(0)[0])
        except Exception as error:
            found(f"the real job would stop at the rank of shard {shard}: {type(error).__name__}: {error}")
            break
        firsts[shard] = batch_hash(reader)
        del reader  # its buffer and workers, before the next is built
        if loaders.spent_s > SURVEY_S:
            break
    return OpenedShards(index, feed._shards, firsts)


class StreamCheck:
    """Compares each batch that a feed hands out with that of a reader which starts at the shard's
    beginning, and so knows no bookmark, cache or restart. ``found`` gets a line about each difference.

    Once the ``loaders`` have used up their time, it opens no further shard, and calls ``left_out`` instead.
    """

    def __init__(
        self, loaders: ExtraLoaders, ranks: int, found: Found, left_out: Callable[[], object]
    ) -> None:
        self._loaders = loaders
        self._left_out = left_out
        self._ranks = ranks
        self._found = found
        self._readers: dict[int, ShardReader] = {}  # by shard, the least recently used first
        self._varies = False

    def __call__(self, asked: Fed, batches: Sequence[Batch]) -> Fed:
        """Return the runs of ``asked`` whose batches have the right content. If two readings of the data
        differ, content proves nothing, and ``asked`` is returned as it is."""
        runs = []
        for (stream, start, count), batch in zip(asked.runs, batches, strict=False):
            if self._varies:
                break
            shard = stream * self._ranks + asked.part
            number = start // (count * self._ranks)
            if self._readers and shard not in self._readers and self._loaders.spent_s > LIMIT_S:
                self._left_out()
                runs.append((stream, start, count))
                continue
            expected = self.read(shard, number)
            if expected == (quick_fingerprint(batch.content) if batch.samples else ""):
                runs.append((stream, start, count))
                continue
            del self._readers[shard]
            self._varies = self.read(shard, number) != expected
            if not self._varies:
                self._found(f"it was fed other samples than batch {number} of shard {shard} of the stream")
        return asked if self._varies else asked._replace(runs=runs)

    def close(self) -> None:
        """Drop the readers. A loader may end its thread or process only then, and an exit waits for those."""
        self._readers.clear()

    def read(self, shard: int, number: int) -> str:
        """Return the hash of a batch of ``shard``, whose reader then stays open for the check."""
        reader = self._readers.pop(shard, None) or self._loaders.open(shard, number)
        self._readers = dict([*self._readers.items(), (shard, reader)][-MAX_READERS:])
        return batch_hash(reader, number)
