"""Finds out how long an epoch of ``Sharded`` data is, which is as long as its longest shard.

A rank needs to know only when its own shard has ended, and then only whether any other goes on. It has
nothing to read, so it reads along in one of those. When that ends too, it takes the next.

Whoever sees the end of a shard notes it as an empty file ``EPOCH/SHARD-LENGTH``. Like bookmarks, these files
only save time: without them, every rank would read every shard to its end, and get the same answer.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from ftruntime.protocol.errors import ConfigError

_EPOCHS_KEPT = 4  # a reader that is further behind finds the lengths again
_FIRST_LOOK_SECONDS = 0.01


class ShardLengths:
    """Knows the lengths of ``shards`` shards from the files in ``folder``, if there is one, or by reading.

    ``count(shard, epoch, begins)`` reads a shard to the end of an epoch, whose first batch has the number
    ``begins``, and yields how many batches it has passed.
    """

    def __init__(
        self, folder: Path | None, shards: int, count: Callable[[int, int, int], Iterator[int]]
    ) -> None:
        self._folder = folder
        self._shards = shards
        self._count = count

    def of_others(self, shard: int, epoch: int, begins: int, length: int) -> Iterator[int]:
        """Record that ``shard`` has ended after ``length`` batches, and yield lower bounds for the lengths of
        the other shards. The largest bound is the length of the longest. Raises ConfigError."""
        self._note(shard, epoch, length)
        known = self._noted(epoch)
        for distance in range(1, self._shards):  # so that waiting ranks read different shards
            other = (shard + distance) % self._shards
            if other not in known:
                yield from self._read_along(other, epoch, begins)
                known = self._noted(epoch)
            yield known.get(other, 0)

    def _read_along(self, shard: int, epoch: int, begins: int) -> Iterator[int]:
        """Count the batches of ``shard``, until it ends or its length is noted.

        Equal shards end in one step, so the note is often only a moment late. A listing costs as much as
        there are shards, so the time between two doubles.
        """
        began_s = time.monotonic()
        wait_s = _FIRST_LOOK_SECONDS
        passed = 0
        for passed in self._count(shard, epoch, begins):
            yield passed
            if (elapsed_s := time.monotonic() - began_s) > wait_s:
                wait_s = 2 * elapsed_s
                if shard in (known := self._noted(epoch)):
                    yield known[shard]
                    return
        self._note(shard, epoch, passed)

    def _noted(self, epoch: int) -> dict[int, int]:
        """Return the length of each shard that has a file for ``epoch``. Raises ConfigError for two."""
        lengths: dict[int, int] = {}
        if self._folder is None:
            return lengths
        with suppress(OSError):
            for file in (self._folder / str(epoch)).iterdir():
                shard, _, length = file.name.partition("-")
                if not (shard.isdecimal() and length.isdecimal()):
                    continue
                if lengths.setdefault(int(shard), int(length)) != int(length):
                    raise ConfigError(
                        f"shard {shard} has ended after {length} batches, and at another time after "
                        f"{lengths[int(shard)]}: seed the loader, or delete {self._folder.parent} if the "
                        "data was changed on purpose"
                    )
        return lengths

    def _note(self, shard: int, epoch: int, length: int) -> None:
        if self._folder is None or self._shards == 1:
            return
        with suppress(OSError):
            (self._folder / str(epoch)).mkdir(parents=True, exist_ok=True)
            (self._folder / str(epoch) / f"{shard}-{length}").touch()
        if shard == 0:
            shutil.rmtree(self._folder / str(epoch - _EPOCHS_KEPT), ignore_errors=True)
