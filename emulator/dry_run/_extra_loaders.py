"""Limits the time that a rank spends on loaders of a stream which only a dry run builds.

A loader for real data fills a shuffle buffer before its first batch, which takes seconds.
"""

import time
from typing import Final

from ftruntime.train.feeds.bookmarks import Bookmarks
from ftruntime.train.feeds.content import quick_fingerprint
from ftruntime.train.feeds.iterated import IteratedFeed
from ftruntime.train.feeds.shard_reader import IDLE, ShardReader

# For each process. Its start may take ``SURVEY_S`` of this, and the rest is for shards that it takes over.
LIMIT_S: Final = 30.0


class ExtraLoaders:
    """Builds further loaders of ``feed``. ``spent_s`` adds up the times until their first wanted batches."""

    def __init__(self, feed: IteratedFeed) -> None:
        self._feed = feed
        self.spent_s = 0.0

    def open(self, shard: int, number: int = 0) -> ShardReader:
        """Return a reader that knows no bookmark, and has read ``shard`` up to its batch ``number``."""
        began_s = time.monotonic()
        try:
            reader = self._feed._open_shard(shard, Bookmarks(None, 1))
            reader.get(number)
        finally:
            self.spent_s += time.monotonic() - began_s
        return reader


def batch_hash(reader: ShardReader, number: int = 0) -> str:
    """Return the hash of a batch, or "" for a dummy batch."""
    content, _ = reader.get(number)
    return "" if content is IDLE else quick_fingerprint(content)
