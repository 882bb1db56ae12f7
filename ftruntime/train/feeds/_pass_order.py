"""Checks that all processes which read one loader get the same order, in every pass and after a restart.

Each keeps only its own part of the batches, so two orders would repeat some rows and leave out others. The
first reader of a pass notes the hashes of a few batches in empty files ``EPOCH/OFFSET-HASH``.
"""

from pathlib import Path
from typing import Any, Final

from ftruntime.train.membership.failure_report import MisfitError

from ._markers import Markers
from .content import fingerprint

COMPARED_OFFSETS: Final = frozenset([0, *(16**power for power in range(1, 9))])  # so that few steps pay
_EPOCHS_KEPT: Final = 64


class PassOrder:
    """Compares the batches of the loader ``name`` with those that are noted in ``folder``."""

    def __init__(self, name: str, folder: Path, remedy: str) -> None:
        self._remedy = remedy
        self._name = name
        self._folder = folder
        self._markers = Markers()

    def compare(self, epoch: int, offset: int, content: Any) -> None:
        """Raise ConfigError if another process has read other ``content`` at this place."""
        own, folder = f"{offset}-{fingerprint(content)}", self._folder / str(epoch)
        if not (noted := self._noted(folder, offset)):
            self._markers.create(folder / own)
            noted = self._noted(folder, offset)  # another process may have done the same meanwhile
            if not offset and epoch >= _EPOCHS_KEPT:
                self._markers.delete_all(self._folder / str(epoch - _EPOCHS_KEPT))
        if noted - {own}:
            raise MisfitError(  # or a start that meets this would be repeated for ever
                f"the order of {self._name} in epoch {epoch} differs between ranks, replicas or restarts, so "
                f"rows would be repeated and left out: {self._remedy}, and delete {self._folder}; "
                'config={"same_data": False} accepts data that differs'
            )

    def _noted(self, folder: Path, offset: int) -> set[str]:
        return {name for name in self._markers.names(folder) if name.startswith(f"{offset}-")}
