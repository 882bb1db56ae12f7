"""Provides access by number to the batches of one shard of an iterable loader."""

from __future__ import annotations

import copy
import pickle
import time
from collections.abc import Callable, Iterator
from typing import Any

from ftruntime.observe import say
from ftruntime.protocol.errors import ConfigError

from .bookmarks import Bookmark, Bookmarks
from .content import fingerprint, seeded
from .damage import SampleError
from .shards import set_epoch
from .workers import tie_workers

_PROGRESS_SECONDS = 10.0
_END = object()


class ShardReader:
    """Reads the batches of one shard, and seeks when they are requested out of order. ``make()`` builds a new
    loader for each epoch. The last ``kept`` batches are cached for retries.

    Seeds do not depend on the shard: a loader that shuffles and then splits needs one order in all shards.

    first, stride:  the shard has batch ``first`` of the loader and each ``stride``-th after it, counted
                    through all epochs. Bookmarks and private methods count the loader's batches
    length:         the batches of the loader's first epoch, once this reader has seen its end
    """

    length = 0

    def __init__(
        self,
        name: str,
        make: Callable[[], Any],
        bookmarks: Bookmarks,
        kept: int,
        first: int = 0,
        stride: int = 1,
    ) -> None:
        self._first = first
        self._stride = stride
        self._name = name
        self._make = make
        self._bookmarks = bookmarks
        self._kept = kept
        self._recent: dict[int, tuple[Any, int]] = {}
        self._number = self._epoch = self._offset = 0  # the position of the next batch
        self._loader: Any = None
        self._iterator: Iterator[Any] | None = None

    def get(self, number: int) -> tuple[Any, int]:
        """Return the content and the epoch of batch ``number``.

        The content is a copy. The caller may modify it, and the loader may fill the same tensors again while
        the caller reads the other microbatches of its step (!).
        """
        number = number * self._stride + self._first
        if number not in self._recent and number != self._number:
            self._seek(number)
        if number not in self._recent:
            self._next()
        return copy.deepcopy(self._recent[number])

    def _seek(self, number: int) -> None:
        if number < self._number:
            self._rewind()
        mark = self._bookmarks.newest(number) if number - self._number >= self._bookmarks.every else None
        if mark is not None and mark.number >= self._number and not self._restore(mark):
            self._rewind(mark.number - mark.offset, mark.epoch)
            self._skip_to(mark.number)
            if fingerprint(self._next(save=False)) != mark.fingerprint:
                raise ConfigError(
                    f"batch {mark.number} of {self._name} differs from the one that was trained: seed the "
                    f"loader, or delete {self._bookmarks.folder} if the data was changed on purpose"
                )
        self._skip_to(number)

    def _restore(self, mark: Bookmark) -> bool:
        """Load the bookmark's loader state, and return whether the expected batch follows. It may not,
        because a ``state_dict`` often leaves out shuffle buffers."""
        if not mark.state:
            return False
        self._rewind(mark.number, mark.epoch, mark.offset)
        self._start(mark.state)
        if fingerprint(self._next(save=False)) == mark.fingerprint:
            return True
        say(f"fthsdp: load_state_dict does not restore {self._name} exactly: reading its epoch again instead")
        return False

    def _rewind(self, number: int = 0, epoch: int = 0, offset: int = 0) -> None:
        self._number = number
        self._epoch = epoch
        self._offset = offset
        self._loader = self._iterator = None
        self._recent.clear()

    def _skip_to(self, number: int) -> None:
        reported = time.monotonic()
        while self._number < number:
            self._next(save=False)
            if time.monotonic() - reported > _PROGRESS_SECONDS:
                reported = time.monotonic()
                say(f"fthsdp: seeking in {self._name}: batch {self._number} of {number}")

    def _start(self, state: bytes = b"") -> None:
        with seeded():
            self._loader = self._make()
        tie_workers(self._loader)
        with seeded(self._epoch):
            set_epoch(self._loader, self._epoch)
            if state:
                self._loader.load_state_dict(pickle.loads(state))
            self._iterator = iter(self._loader)

    def _next(self, save: bool = True) -> Any:
        if self._iterator is None:
            self._start()
        due = save and self._bookmarks.due(self._number - self._first)
        stateful = due and self._offset and hasattr(self._loader, "state_dict")
        state = pickle.dumps(self._loader.state_dict()) if stateful else b""
        content = self._read()
        if content is _END:
            if not self._offset:
                raise ConfigError(
                    f"{self._name} has no batch in epoch {self._epoch}: build a new loader each time, with "
                    "data for every shard"
                )
            if self._epoch == 0:
                self.length = self._offset
            self._epoch = self._epoch + 1
            self._offset = 0
            self._iterator = None
            return self._next(save)
        if due:
            self._bookmarks.save(
                Bookmark(self._number, self._epoch, self._offset, state, fingerprint(content))
            )
        if self._number % self._stride == self._first:
            self._recent[self._number] = copy.deepcopy(content), self._epoch
            self._recent.pop(self._number - self._kept * self._stride, None)
        self._number = self._number + 1
        self._offset = self._offset + 1
        return content

    def _read(self) -> Any:
        assert self._iterator is not None
        try:
            with seeded(self._epoch, self._offset):
                return next(self._iterator, _END)
        except Exception as error:
            cause = str(error).strip().rpartition("\n")[2]
            raise SampleError(
                f"batch {self._number} of {self._name} cannot be read ({type(error).__name__}: {cause}): "
                "repair the data, or skip the sample inside the dataset"
            ) from error
