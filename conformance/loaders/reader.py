"""Reads shards of iterable data with the trainer's own reader, from any epoch or saved state."""

import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final

from conformance.broken import Broken, Misuse, cut
from conformance.samples.remote import resolved
from ftruntime.protocol.errors import ConfigError
from ftruntime.train.feeds import SampleError, Sharded, feed_of
from ftruntime.train.feeds.bookmarks import Bookmark, Bookmarks
from ftruntime.train.feeds.content import fingerprint
from ftruntime.train.feeds.iterated import IteratedFeed
from ftruntime.train.feeds.shard_reader import ShardReader
from ftruntime.train.feeds.shards import LoaderCopies

EPOCHS: Final = (0, 7)  # in which reading begins


def as_sharded(make: Any) -> Sharded:
    """Call ``make``, and shard its data as the trainer would. Raises Misuse unless the data is iterable."""
    if not callable(make):
        raise Misuse(f"the fixture 'make' gives a {type(make).__name__}: give a function that builds it")
    data = make()
    try:
        feed = feed_of(data)
    except ConfigError as error:
        raise Misuse(str(error)) from None
    if not isinstance(feed, IteratedFeed):
        raise Misuse(f"this {type(data).__name__} is read by index: use conformance.samples on its dataset")
    return data if isinstance(data, Sharded) else Sharded(LoaderCopies(data), feed.batch)


class EveryPosition(Bookmarks):
    """Keeps in memory the loader's saved state (a ``Bookmark``) before every batch."""

    def __init__(self) -> None:
        super().__init__(None, 1)
        self.marks: dict[int, Bookmark] = {}

    def due(self, number: int) -> bool:
        return True

    def save(self, mark: Bookmark) -> None:
        self.marks[mark.number] = mark


class Reader(ShardReader):
    """Reads one shard, with batch 0 at the start of ``epoch``. ``history`` lists its actions for reports."""

    def __init__(
        self, data: Sharded, shard: int, shards: int, epoch: int = 0, bookmarks: Bookmarks | None = None
    ) -> None:
        make = partial(data.make, shard, shards)
        super().__init__(f"shard {shard} of {shards}", make, bookmarks or Bookmarks(None, 1), kept=2)
        self._rewind(0, epoch)
        self.history = [f"{self.name} is opened in epoch {epoch}"]

    def get(self, number: int, since: float = math.inf) -> tuple[Any, int]:
        try:
            return super().get(number, since)
        except (ConfigError, SampleError) as error:
            raise Broken(f"batch {number} of {self.name}", cut(str(error)), self.history) from error

    def digests(self, count: int) -> list[str]:
        return [fingerprint(self.get(number)[0]) for number in range(count)]

    def one_epoch(self, limit: int) -> Iterator[Any]:
        """Yield the batches of the reader's first epoch, but no more than ``limit``."""
        first = self._epoch
        for number in range(limit):
            content, epoch = self.get(number)
            if epoch != first:
                return
            yield content

    def resume(self, mark: Bookmark) -> bool:
        """Load a saved state into a new loader, and return whether the trainer would accept the result."""
        self.history.append(f"a new loader loads the state that was saved before batch {mark.number}")
        return self._restore(mark)

    def expect(self, numbers: range, digests: Sequence[str]) -> None:
        """Read the batches with these ``numbers``, and raise Broken if one has an unexpected digest."""
        for number in numbers:
            content = self.get(number)[0]
            if (came := fingerprint(content)) != digests[number]:
                what = f"what was batch {digests.index(came)}" if came in digests else cut(content, 100)
                history = [*self.history, f"it reads batches {numbers[0]} to {number}"]
                raise Broken(f"batch {number} of {self.name} is always the same", what, history)


def read_all(make: Callable[[], Any] | str, shards: int, count: int) -> list[tuple[str, str]]:
    """Read ``count`` batches of the first and the last shard, and return (description, digest) for each."""
    data = as_sharded(resolved(make) if isinstance(make, str) else make)
    return [
        (f"batch {number} of shard {shard}, counted from epoch {epoch},", digest)
        for shard, epoch in zip((0, shards - 1), EPOCHS, strict=True)
        for number, digest in enumerate(Reader(data, shard, shards, epoch).digests(count))
    ]
