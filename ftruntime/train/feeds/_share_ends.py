"""Lets the ranks of a replica agree where the epochs of a stream begin that splits itself among them.

No rank can read another's share. So a share that has ended gives dummy batches until the ranks find that all
have ended. The next epoch begins after the longest, and a rank that is past that place reads again from it.
"""

from typing import Final

from ftruntime.train.model.replica_collectives import distinct, largest

from .damage import SampleError
from .shard_reader import EpochPosition, ShardReader

_EPOCHS_KEPT: Final = 4096


class ShareEnds:
    """``starts`` has the number of the first batch of each epoch that the ranks have agreed on."""

    def __init__(self) -> None:
        self.starts: dict[int, int] = {}
        self._undone: list[EpochPosition] = []  # where the ranks were, if the last call has moved one

    def must_read_again(self, reader: ShardReader) -> bool:
        """Return whether some rank's latest dummy batches belong to the next epoch. All ranks of the replica
        call it together, after reading up to the same batch. Raises SampleError."""
        before, self._undone = self._undone, []
        if not largest(reader.position.length > 0 and reader.position.epoch + 1 not in self.starts):
            return False
        positions = sorted(held.value for held in distinct(reader.position))
        self.starts.update((one.epoch, one.begins) for one in positions)
        first, last = positions[0], positions[-1]
        if first.epoch == last.epoch and first.length:
            self.starts[last.epoch + 1] = last.begins + last.length
        while len(self.starts) > _EPOCHS_KEPT:
            del self.starts[next(iter(self.starts))]
        if not largest(reader.leave_ended_epoch()):
            return False
        if positions == before:  # a rank needs an epoch that the others have passed over by their bookmarks
            raise SampleError(f"the ranks' shares have lost their place in epoch {first.epoch}: restart them")
        self._undone = positions
        return True
