"""Finds out how long an epoch of ``Sharded`` data is, which is as long as its longest shard.

Once a rank's own shard has ended, the rank needs to know whether any other shard still has batches. It has
nothing else to read, so it reads one of the other shards, and moves on to the next when that shard ends too.

A rank that sees a shard end notes that in an empty file ``EPOCH/SHARD-LENGTH``. Like bookmarks, these files
only save time: without them, every rank would read every shard to its end, and get the same answer.
"""

import time
from collections.abc import Callable, Iterator
from pathlib import Path

from ftruntime.protocol.errors import ConfigError

from ._markers import Markers

_EPOCHS_KEPT = 4  # a reader that is further behind finds the lengths again
_FIRST_LOOK_SECONDS = 0.01


class ShardLengths:
    """Finds the lengths of ``shards`` shards, from the files in ``folder`` or else by reading the shards.

    ``count(shard, epoch, begins, passes)`` must do for a shard what ``ShardReader.count`` does.
    """

    def __init__(
        self, folder: Path | None, shards: int, count: Callable[[int, int, int, int], Iterator[int]]
    ) -> None:
        self._folder = folder
        self._shards = shards
        self._count = count
        self._markers = Markers()

    def of_others(self, shard: int, epoch: int, begins: int, length: int, passes: int) -> Iterator[int]:
        """Record that ``shard`` has ended after ``length`` batches, and yield lower bounds for the lengths of
        the other shards. The largest bound is the length of the longest. Raises ConfigError."""
        self._note(shard, epoch, length)
        known = self._noted(epoch)
        for distance in range(1, self._shards):  # so that waiting ranks read different shards
            other = (shard + distance) % self._shards
            if other not in known:
                yield from self._read_along(other, epoch, begins, passes)
                known = self._noted(epoch)
            yield known.get(other, 0)

    def _read_along(self, shard: int, epoch: int, begins: int, passes: int) -> Iterator[int]:
        """Read ``shard`` to learn its length, and yield the running count of its batches. Stop early if
        another rank records that length in a file, and yield the recorded length last.

        Such a file often appears a moment later, because shards of equal length end in the same step. The
        interval between looks for the file doubles, because listing the files is costly with many shards.
        """
        began_s = time.monotonic()
        wait_s = _FIRST_LOOK_SECONDS
        passed = 0
        for passed in self._count(shard, epoch, begins, passes):
            yield passed
            if (elapsed_s := time.monotonic() - began_s) > wait_s:
                wait_s = 2 * elapsed_s
                if shard in (known := self._noted(epoch)):
                    yield known[shard]
                    return
        self._note(shard, epoch, passed)

    def _noted(self, epoch: int) -> dict[int, int]:
        """Read each data shard's recorded length in ``epoch``. Raises ConfigError if two records conflict."""
        lengths: dict[int, int] = {}
        if self._folder is None:
            return lengths
        for name in self._markers.names(self._folder / str(epoch)):
            shard, _, length = name.partition("-")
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
        self._markers.create(self._folder / str(epoch) / f"{shard}-{length}")
        if shard == 0:
            self._markers.delete_all(self._folder / str(epoch - _EPOCHS_KEPT))
