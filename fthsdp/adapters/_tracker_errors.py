"""Postpones a tracker's error from within an update, where it would cost all unsaved steps."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager


class TrackerErrors:
    """Holds the first ``error`` of a logging call, until the adapter raises it outside an update."""

    error: Exception | None = None

    @contextmanager
    def held(self, *kinds: type[Exception]) -> Iterator[None]:
        try:
            yield
        except kinds as error:
            if self.error is None:
                self.error = error
                logging.getLogger("fthsdp").warning("logging has failed, which ends the loop: %r", error)

    def check(self) -> None:
        """Raise the error, if there is one. Call it at the start of each step, and after the last."""
        if self.error is not None:
            try:
                raise self.error
            finally:
                self.error = None  # its traceback refers to the model
