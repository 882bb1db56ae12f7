"""The interface of the storage for one rank's part of each checkpoint."""

from __future__ import annotations

from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

Bytes = npt.NDArray[np.uint8]
NO_COPY = "there is no copy of the state"


class Shelf(Protocol):
    """Checkpoint storage of one rank. ``state`` is the rank's whole state as bytes, in the order of
    ``Trainee.state``.

    All calls come from one thread and may block on the disk. All ranks of a replica get the same calls in the
    same order, so they may communicate.
    """

    def write(self, name: str, state: Bytes | None, why: str = "") -> None:
        """Return when this rank's part is durable. ``state`` None: this rank skips the checkpoint, for the
        reason ``why``, and so must its whole replica.

        Raises OSError; the checkpoint is then invalid, even if files were written.
        """

    def read(self, name: str, size: int) -> Bytes:
        """The state, ``size`` bytes. Raises BadCheckpoint if missing, partial, damaged or of another
        model."""

    def settle(self, recorded: Any, kept: int) -> None:
        """Called with the ``head.Checkpoint``s that the head lists, at most ``kept``. Raises OSError."""
