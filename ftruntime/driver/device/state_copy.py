"""Copies a rank's state to host memory one *view* (a part of ``Trainee.state``) at a time. The optimizer step
can change the views that are copied, and so need not wait for the whole copy."""

import itertools
import threading
from collections.abc import Callable, Sequence
from typing import Any, Final

from ftruntime.system.memory import Bytes, Pool

PIECE: Final = 16 << 20  # bytes between checks for cancellation: a few milliseconds


class _Cancelled(Exception):
    pass


class StateCopy:
    """Copies the buffers that ``state()`` returns into one host buffer from ``pool``. A background thread
    calls ``make`` to run the copy; any other thread may call the other methods.

    order:    the indices of the buffers to copy first, in the order in which the optimizer changes them
    save:     copies one buffer into host memory
    in_part:  makes the copy instead, with the function that copies buffers (``SavesInPart``)
    """

    def __init__(
        self,
        pool: Pool,
        state: Callable[[], Sequence[Any]],
        order: Sequence[int],
        save: Callable[[Any, Bytes], None],
        in_part: Callable[[Callable[[Sequence[Any]], Bytes]], Bytes] | None = None,
    ) -> None:
        self._pool = pool
        self._make = in_part or (lambda copy_views: copy_views(state()))
        self._save = save
        self._turn = {view: turn for turn, view in enumerate(order)}
        self._copied = 0  # views, in their order
        self._begun = False
        self._wanted = True
        self._paused = self._all_awaited = False
        self.over = False  # all of it is copied, or given up
        self._news = threading.Condition()

    def make(self) -> Bytes | None:
        """Make the copy and return it, or None if it was cancelled. Raises MemoryError, which also releases
        all waiters."""
        with self._news:
            self._begun = self._wanted
        try:
            return self._make(self._copy) if self._begun else None
        except _Cancelled:
            return None
        finally:
            self._tell(self._copied, over=True)

    def _copy(self, views: Sequence[Any]) -> Bytes:
        starts = [0, *itertools.accumulate(map(len, views))]
        block = self._pool.take_of_reserve(starts[-1])
        for copied, view in enumerate(dict.fromkeys((*self._turn, *range(len(views)))), 1):
            for start in range(0, len(views[view]), PIECE):
                if self._turn and view not in self._turn:
                    self._wait_while_paused()
                if not self._wanted:
                    raise _Cancelled
                part = views[view][start : start + PIECE]
                at = starts[view] + start
                self._save(part, block[at : at + len(part)])
            self._tell(copied)
        return block

    def pause(self, paused: bool) -> None:
        """Suspend the part of the copy that no update waits for, such as frozen parameters."""
        with self._news:
            self._paused = paused
            self._news.notify_all()

    def _wait_while_paused(self) -> None:
        with self._news:
            self._news.wait_for(lambda: not self._paused or self._all_awaited or not self._wanted)

    def give_up(self) -> None:
        """Cancel the copy, so that no state change waits for the rest of it."""
        with self._news:
            self._wanted = False
            self.over = self.over or not self._begun
            self._news.notify_all()

    def _tell(self, copied: int, over: bool = False) -> None:
        with self._news:
            self._copied = copied
            self.over = over
            self._news.notify_all()

    def free(self, view: int) -> None:
        """Wait until state buffer number ``view`` is copied and may be changed. If that buffer has no place
        in the requested copy order, wait for the whole copy."""
        turn = self._turn.get(view)
        if turn is None:
            return self.result()
        with self._news:
            self._news.wait_for(lambda: self.over or self._copied > turn)

    def result(self) -> None:
        """Wait until the copy has finished or was cancelled, after which the state may be changed."""
        with self._news:
            self._all_awaited = True
            self._news.notify_all()
            self._news.wait_for(lambda: self.over)
