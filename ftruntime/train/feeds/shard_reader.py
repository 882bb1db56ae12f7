"""Provides access by number to the batches of one shard of an iterable loader."""

import copy
import math
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from ftruntime.observe import inform, say
from ftruntime.protocol.errors import ConfigError

from ._generators import ALIKE, Seeding
from ._pass_order import COMPARED_OFFSETS, PassOrder
from ._passes import END, Passes
from .bookmarks import NO_PAST, Bookmark, Bookmarks, Past
from .content import fingerprint
from .damage import STORAGE_PAUSES_S, SampleError, is_storage_error

_PROGRESS_SECONDS = 10.0
IDLE: Final = ...  # in place of a batch, while a shard waits for longer ones; copying it keeps it the same


class EpochPosition(NamedTuple):
    """A reader's ``epoch`` and the number of its first batch. ``length`` is 0 until the loader has ended."""

    epoch: int
    begins: int
    length: int


@dataclass(eq=False)
class ShardReader:
    """Reads the batches of one shard, and seeks when they are requested out of order. ``make()`` builds a new
    loader. The last ``kept`` batches are cached for retries.

    first, stride:  the shard consists of the loader's batches ``first``, ``first + stride`` and so on, across
                    epochs. Bookmarks and private methods use the loader's batch numbers, not the shard's
    others:         ``ShardLengths.of_others``, if this shard must wait at its end for longer ones. Meanwhile
                    its batches are ``IDLE``, so that all shards begin the next epoch at the same number
    carries:        whether a loader keeps its state from one epoch to the next (``Passes``)
    seeding:        how the global generators are seeded for it (``Passes``)
    starts:         ``ShareEnds.starts``, if the loader is a rank's share that waits for the other ranks'
    order:          compares the loader's batches with those that other processes have read
    length:         the number of batches in the first epoch that this reader has seen end, or 0 until then
    """

    name: str
    make: Callable[[], Any]
    bookmarks: Bookmarks
    kept: int
    first: int = 0
    stride: int = 1
    others: Callable[[int, int, int, int], Iterator[int]] | None = None
    carries: bool = True
    seeding: Seeding | None = ALIKE
    starts: Mapping[int, int] | None = None
    order: PassOrder | None = None

    def __post_init__(self) -> None:
        self.length = 0
        self._is_exact = True  # until a state has failed to restore the loader
        self._ended_at = 0  # the offset at which the loader has ended
        self._marked = 0, 0  # the epoch of the last bookmark that was sought, and the number that begins it
        self._rewind()

    def _rewind(self, number: int = 0, epoch: int = 0, offset: int = 0, past: Past = NO_PAST) -> None:
        self._number = number  # the position of the next batch
        self._epoch = epoch
        self._offset = offset
        stored = bool(self.bookmarks.places)
        self._passes = Passes(self.name, self.make, self.carries, self.seeding, stored, past)
        self._longer: Iterator[int] | None = None  # what ``others`` yields, once the loader has ended
        self._longest = 0  # the last of these
        self._recent: dict[int, tuple[Any, int]] = {}

    @property
    def past(self) -> Past:
        return self._passes.past

    @property
    def position(self) -> EpochPosition:
        length = 0 if self._longer is None else self._ended_at
        return EpochPosition(self._epoch, self._number - self._offset, length)

    def leave_ended_epoch(self) -> bool:
        """Take back the dummy batches that ``starts`` now puts into a later epoch. Return whether any did."""
        starts = self.starts or {}
        epoch = min((one for one in starts if one > self._epoch), default=None)
        if self._longer is None or epoch is None or starts[epoch] >= self._number:
            return False
        if epoch == self._epoch + 1:
            self._offset -= self._number - starts[epoch]
            self._number = starts[epoch]
            self._recent = {number: batch for number, batch in self._recent.items() if number < self._number}
        else:  # another rank had a later bookmark
            self._passes.end()
            passes = self.past.passes and self.past.passes + epoch - self._epoch - 1
            self._rewind(starts[epoch], epoch, past=Past(passes))
        return True

    def get(self, number: int, since: float = math.inf) -> tuple[Any, int]:
        """Return the content and the epoch of batch ``number``, after a ``seek`` if it needs one.

        The content is a copy. The caller may modify it, and the loader may fill the same tensors again while
        the caller reads the other microbatches of its step (!).
        """
        for pause_s in STORAGE_PAUSES_S:
            try:
                return self._get(number, since)
            except SampleError as error:
                if not _may_pass(error):
                    raise
            time.sleep(pause_s)
            # An iterator ends with its error.
            self._rewind(self._number - self._offset, self._epoch, past=self.past)
        return self._get(number, since)

    def _get(self, number: int, since: float) -> tuple[Any, int]:
        for _ in self.seek(number, since):
            pass
        number = number * self.stride + self.first
        if number not in self._recent:
            self._next()
        return copy.deepcopy(self._recent[number])

    def count(self, epoch: int, begins: int, passes: int = 0) -> Iterator[int]:
        """Read to the end of ``epoch``, whose first batch has the number ``begins``, and yield the running
        count of its batches. It depends on so many earlier ``passes``. This uses the reader up."""
        self._rewind(begins, epoch, past=Past(passes))
        mark = self.bookmarks.newest(math.inf)
        while mark is not None and mark.epoch > epoch:
            mark = self.bookmarks.newest(mark.number - mark.offset - 1)
        if mark is not None and mark.epoch == epoch:
            yield mark.offset + 1
            if not self._restore(mark):
                self._rewind(begins, epoch, past=mark.past)
        if not self._passes.is_open:
            yield from (0 for _ in self._recall())
            self._passes.begin(self._epoch)
        while self._read() is not END:
            self._advance(IDLE)
            yield self._offset

    def forget(self, is_trained: Callable[[int], bool]) -> None:
        """Drop the cached batches whose numbers are trained."""
        self._recent = {n: batch for n, batch in self._recent.items() if not is_trained(n // self.stride)}

    @property
    def has_shared_counter(self) -> bool:
        """See ``PassState``. It is known once a batch has been read."""
        return self._passes.has_shared_counter

    def resumes(self, loads: bool) -> bool:
        """Try whether the loader's state restores it after its first batch. This uses the reader up.
        Without ``loads`` a state only has to exist, since the next loader may get the same dataset."""
        self._next()
        state = self._passes.state()
        if not loads:
            return bool(state)
        with suppress(SampleError):  # the step that trains the batch reports it
            if (content := self._read()) is not END:
                return self._restore(self._bookmark(state, content)._replace(past=NO_PAST))
        return True

    def seek(self, number: int, since: float = math.inf) -> Iterator[None]:
        """Go to batch ``number``, and yield after each batch on the way. Those from ``since`` on are still
        needed, so they are read and cached, as far as ``kept`` allows."""
        since = min(max(since, number - self.kept), number) * self.stride + self.first
        number = number * self.stride + self.first
        if number in self._recent:
            return
        if number < self._number:
            self._rewind()
        mark = self.bookmarks.newest(since) if since - self._number >= self.bookmarks.every else None
        if mark is not None and mark.past.passes and not mark.offset:  # it has no state
            mark = self.bookmarks.newest(mark.number - 1) or mark
        if mark is not None and mark.number >= self._number and not self._jump(mark):
            yield from self._read_up_to(mark)
        yield from self._skip_to(number, save=True)

    def _read_up_to(self, mark: Bookmark) -> Iterator[None]:
        """Go to ``mark`` without its state, and verify its batch. Raises ConfigError."""
        begins = mark.number - mark.offset
        self._marked = mark.epoch, begins
        is_on_the_way = self.past.passes and self._epoch + 1 == mark.epoch
        if self._epoch < mark.epoch and not is_on_the_way:
            self._rewind(begins, mark.epoch, past=mark.past)
        yield from self._skip_to(mark.number, save=False)
        if mark.offset:  # a library's retry may have drawn a number in the training that it does not draw now
            self._passes.generators.load(mark.generators)
        if fingerprint(self._next(save=False)) == mark.fingerprint:
            return
        if not mark.past.firsts:
            places = " and ".join(map(str, self.bookmarks.places))
            raise ConfigError(
                f"batch {mark.number} of {self.name} differs from the one that was trained: seed the "
                f"loader, or delete {places} if the data was changed on purpose"
            )
        self._rewind()  # brief passes may have seemed to be enough
        yield from self._read_up_to(mark._replace(past=Past(mark.past.passes)))

    def _jump(self, mark: Bookmark) -> bool:
        """Go to ``mark`` by its state, if that works. A failure costs the reader its position, so no later
        state is tried."""
        if not (mark.state and self._is_exact):
            return False
        self._is_exact = self._restore(mark)
        if not self._is_exact:
            say(f"load_state_dict does not restore {self.name} exactly: reading its epoch again")
            self._rewind()
        return self._is_exact

    def _restore(self, mark: Bookmark) -> bool:
        """Resume the loader from the bookmark ``mark``, and return whether its next batch is the one that the
        bookmark recorded. The batch may differ, because a ``state_dict`` often leaves out shuffle buffers."""
        if not mark.state:
            return False
        self._rewind(mark.number, mark.epoch, mark.offset, mark.past)
        try:
            self._passes.begin(self._epoch, mark.state)
            self._passes.generators.load(mark.generators)
            content = self._read()  # an end that comes too early must not count as the shard's
            if content is not END and fingerprint(content) == mark.fingerprint:
                self._advance(content)
                return True
        except Exception as error:  # one that is not the state's comes again without it
            if _may_pass(error):
                raise
        return False

    def _skip_to(self, number: int, save: bool) -> Iterator[None]:
        yield from self._recall()
        reported = time.monotonic()
        while self._number < number:
            self._next(save)
            yield
            if time.monotonic() - reported > _PROGRESS_SECONDS:
                reported = time.monotonic()
                inform(f"seeking in {self.name}: batch {self._number} of {number}")

    def _recall(self) -> Iterator[None]:
        with self._as_sample_errors():
            yield from self._passes.recall(self._epoch)

    def _next(self, save: bool = True) -> Any:
        if not self._passes.is_open:
            self._passes.begin(self._epoch)
        has_ended = self._longer is not None
        due = save and not has_ended and self.bookmarks.due(self._number - self.first)
        state = self._passes.state() if due and self._offset else b""
        content = END if has_ended else self._read()
        if content is END and self._waits():
            content = IDLE
        elif content is END:
            self._epoch += 1
            self._offset = 0
            self._passes.end()
            self._longer = None
            return self._next(save)
        else:
            # After a state was loaded, rare draws in a worker may differ although the order is the same.
            if self._offset in COMPARED_OFFSETS and save and self.order and not self._passes.is_resumed:
                self.order.compare(self._epoch, self._offset, content)
            if due:
                self.bookmarks.save(self._bookmark(state, content))
        self._advance(content)
        return content

    def _bookmark(self, state: bytes, content: Any) -> Bookmark:
        position = self._number, self._epoch, self._offset
        return Bookmark(*position, state, fingerprint(content), self.past, self._passes.generators.dump())

    def _advance(self, content: Any) -> None:
        if self._number % self.stride == self.first:
            self._recent[self._number] = copy.deepcopy(content), self._epoch
            self._recent.pop(self._number - self.kept * self.stride, None)
        self._number += 1
        self._offset += 1

    def _waits(self) -> bool:
        """Return whether this shard, at the end of its epoch, must wait because another has more batches."""
        if not self._offset:
            raise ConfigError(
                f"{self.name} has no batch in epoch {self._epoch}: build a new loader each time, with "
                "data for every shard"
            )
        if self._longer is None:
            self.length = self.length or self._offset
            begins = self._number - self._offset
            ended = self._epoch, begins, self._offset, self.past.passes
            self._longer = self.others(*ended) if self.others else iter(())
            self._longest, self._ended_at = 0, self._offset
        if self.starts is not None:
            marked = self._marked[1] if self._marked[0] == self._epoch + 1 else math.inf
            return self._number < self.starts.get(self._epoch + 1, marked)
        if self._longest <= self._offset:
            self._longest = next((length for length in self._longer if length > self._offset), 0)
        return self._longest > self._offset

    def _read(self) -> Any:
        with self._as_sample_errors():
            return self._passes.read(self._offset)

    @contextmanager
    def _as_sample_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            cause = str(error).strip().rpartition("\n")[2]
            raise SampleError(
                f"batch {self._number} of {self.name} cannot be read ({type(error).__name__}: {cause}): "
                "repair the data, or skip the sample inside the dataset"
            ) from error


def _may_pass(error: Exception) -> bool:
    """Return whether ``error`` may be the storage's. torch raises a worker's OSError without its errno."""
    return is_storage_error(error) or type(error.__cause__ or error) is OSError
