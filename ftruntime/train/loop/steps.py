"""Wraps the steps of a job, to notice when a ``for`` loop over them is left."""

from collections.abc import Callable, Generator, Iterator

from ftruntime.protocol.errors import ConfigError

from .guards import is_at_break, is_at_for
from .step import Step


class Steps(Iterator[Step]):
    """The iterator that ``job.steps()`` returns. It yields the steps of the generator ``attempts``.

    It exists to notice a ``break``. Python closes a generator at a ``break`` only if nothing else, such as a
    progress bar, refers to it. So each ``for`` loop gets a private generator, which sets ``is_left`` when it
    is closed. ``attempts`` stays open, because the script may ask for more steps, as with ``islice``.
    ``note_break`` is told whether the latest loop is known to have been left without an exception.
    An exception ``shows_its_end`` only to a loop that a ``for`` statement drives.
    """

    def __init__(self, attempts: Generator[Step], note_break: Callable[[bool], object] = bool) -> None:
        self._note_break = note_break
        self._attempts = attempts
        self._is_closed = False
        self.is_left = self.in_for_loop = self.shows_its_end = False

    def __next__(self) -> Step:
        if self._is_closed:
            raise ConfigError(
                "the loop goes on after job.is_main has ended it: write one loop over job.steps()"
            )
        if self.is_left:
            self.is_left = False
            self._note_break(False)
        return next(self._attempts)

    def __iter__(self) -> Iterator[Step]:
        self.in_for_loop, self.shows_its_end = True, is_at_for()
        try:
            while (step := next(self, None)) is not None:
                yield step
        except GeneratorExit:
            self.is_left, self.in_for_loop, self.shows_its_end = True, False, False
            self._note_break(is_at_break())
            raise

    def close(self) -> None:
        """End the loop of this replica, as a ``break`` does."""
        self._is_closed = True
        self._attempts.close()
