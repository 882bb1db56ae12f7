"""Reads the first batches of other ranks' data shards: the real job may refuse one of them, and all processes
must find the same batches there."""

import random
from collections.abc import Callable
from contextlib import suppress

from ftruntime.train.feeds.iterated import _AUDITED_SHARDS, IteratedFeed
from ftruntime.train.model.replica_collectives import largest

from ._extra_loaders import ExtraLoaders, batch_hash
from .report import SURVEY_S, OpenedShards


def common_firsts(feed: IteratedFeed, loaders: ExtraLoaders, limit_s: float) -> tuple[dict[int, str], bool]:
    """Return hashes of the first batches of shards that other processes read too, and whether ``limit_s``
    was enough for all. A batch that differs at its second reading proves nothing, and is left out.

    All ranks of a replica call this together, and stop together, since a loader may use collectives.
    """
    firsts: dict[int, str] = {}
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


def survey(
    feed: IteratedFeed,
    index: int,
    processes: int,
    found: Callable[[str], object],
    loaders: ExtraLoaders | None = None,
) -> OpenedShards:
    """Read the first batch of this process's share of the shards, as their own ranks would. ``index`` is its
    number among ``processes``. ``found`` gets a line about the first shard that a rank would refuse."""
    shards = list(range(index, feed._shards, processes))
    # If the time runs out, the last shard and a sample of the others say most.
    order = shards[-1:] + random.Random(0).sample(shards[:-1], len(shards[:-1]))
    firsts: dict[int, str] = {}
    loaders = loaders or ExtraLoaders(feed)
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
