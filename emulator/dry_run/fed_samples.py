"""Lets the checker see which samples each rank of a dry run was fed, in any layout and for streams."""

from collections.abc import Callable, Sequence

import torch

from ftruntime.driver.worker import Fed
from ftruntime.train.feeds import Batch
from ftruntime.train.feeds.content import quick_fingerprint
from ftruntime.train.feeds.iterated import IteratedFeed
from ftruntime.train.feeds.shard_reader import ShardReader
from ftruntime.train.model.layout import SAME_SAMPLES, ReplicaLayout
from ftruntime.train.model.replica_collectives import gathered

from ._extra_loaders import LIMIT_S, ExtraLoaders, batch_hash

MAX_READERS = 4  # each may have worker processes


def data_ranks(layout: ReplicaLayout) -> list[int]:
    """Return the data-parallel index of each position of the replica. All its ranks call it together."""
    if (mesh := layout._mesh) is None:
        return (
            list(range(layout.ranks)) if layout.batch_ranks == layout.ranks else gathered(layout.batch_index)
        )
    names = mesh.mesh_dim_names or ("dp",)
    shape = torch.Size(1 if name in SAME_SAMPLES else n for name, n in zip(names, mesh.shape, strict=True))
    indices = torch.arange(shape.numel(), device="cpu").view(shape).expand(mesh.shape).flatten()
    return indices[mesh.mesh.flatten().argsort()].tolist()


class StreamCheck:
    """Compares each batch that ``feed`` hands out with that of a reader which starts at the shard's
    beginning, and so knows no bookmark, cache or restart. ``found`` gets a line about each difference.

    Once the ``loaders`` have used up their time, it opens no further shard, and calls ``left_out`` instead.
    """

    def __init__(
        self,
        feed: IteratedFeed,
        ranks: int,
        found: Callable[[str], object],
        loaders: ExtraLoaders | None = None,
        left_out: Callable[[], object] = lambda: None,
    ) -> None:
        self._loaders = loaders or ExtraLoaders(feed)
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
            expected = self._read(shard, number)
            if expected == (quick_fingerprint(batch.content) if batch.samples else ""):
                runs.append((stream, start, count))
                continue
            del self._readers[shard]
            self._varies = self._read(shard, number) != expected
            if not self._varies:
                self._found(f"it was fed other samples than batch {number} of shard {shard} of the stream")
        return asked if self._varies else asked._replace(runs=runs)

    def first_hash(self, shard: int) -> str:
        """Return the hash of the first batch of ``shard``, whose reader then stays open for the check."""
        return self._read(shard, 0)

    def close(self) -> None:
        """Drop the readers. A loader may end its thread or process only then, and an exit waits for those."""
        self._readers.clear()

    def _read(self, shard: int, number: int) -> str:
        reader = self._readers.pop(shard, None) or self._loaders.open(shard, number)
        self._readers = dict([*self._readers.items(), (shard, reader)][-MAX_READERS:])
        return batch_hash(reader, number)
