"""Opens the data shards of the ranks that have no loader, since the real job may refuse one of them."""

from __future__ import annotations

import random
import time
from collections.abc import Callable

from ftruntime.train.feeds.bookmarks import Bookmarks
from ftruntime.train.feeds.content import fingerprint
from ftruntime.train.feeds.iterated import IteratedFeed
from ftruntime.train.feeds.shard_reader import IDLE

from .report import SURVEY_S, OpenedShards


def survey(feed: IteratedFeed, index: int, processes: int, found: Callable[[str], object]) -> OpenedShards:
    """Read the first batch of this process's share of the shards, as their own ranks would. ``index`` is its
    number among ``processes``. ``found`` gets a line about the first shard that a rank would refuse."""
    shards = list(range(index, feed._shards, processes))
    # If the time runs out, the last shard and a sample of the others say most.
    order = shards[-1:] + random.Random(0).sample(shards[:-1], len(shards[:-1]))
    firsts: dict[int, str] = {}
    latest_s = time.monotonic() + SURVEY_S
    for shard in order:
        try:
            content, _ = feed._open_shard(shard, Bookmarks(None, 1)).get(0)
            feed._check_first(shard, content)
        except Exception as error:
            found(f"the real job would stop at the rank of shard {shard}: {type(error).__name__}: {error}")
            break
        firsts[shard] = "" if content is IDLE else fingerprint(content)
        if time.monotonic() > latest_s:
            break
    return OpenedShards(index, feed._shards, firsts)
