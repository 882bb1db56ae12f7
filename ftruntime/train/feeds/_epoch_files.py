"""Refuses an epoch that overwrites a file from which rows come, before the write.

Workers and replicas begin an epoch at different times, so one would change the rows that another is reading.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final

from ftruntime.protocol.errors import ConfigError
from ftruntime.train._torch_patches import before_saving
from ftruntime.train.membership.written_files import WATCH

_MOST_FILES: Final = 64  # a file that holds the epoch is among the first that a sample opens


@dataclass
class EpochFiles:
    """Has the ``paths`` that a dataset has opened for reading. It refuses nothing unless ``are_shared``."""

    are_shared: bool = False
    paths: list[str] = field(default_factory=list)
    _refused: str = ""  # for good: the script may catch the error, and a second call may skip the write

    def reading[T](self, read: Callable[..., T], *arguments: Any) -> tuple[T, list[str]]:
        """Return ``read(*arguments)``, and ``paths`` with the files that it has read."""
        self._check()
        with WATCH.set(self._note):
            return read(*arguments), self.paths

    @contextmanager
    def beginning(self) -> Iterator[None]:
        """Raise ConfigError if the block overwrites one of ``paths``. Ranks may all fill a missing one."""
        guarded = [f"{path}/" for path in self.paths if self.are_shared and os.path.exists(path)]

        def watch(file: str, flags: int = os.O_TRUNC) -> None:
            self._note(file, flags)
            if flags & os.O_TRUNC and any(path.startswith(f"{os.path.abspath(file)}/") for path in guarded):
                self._refused = file
                self._check()

        with WATCH.set(watch), before_saving(watch):
            yield
        self._check()

    def _check(self) -> None:
        if self._refused:
            raise ConfigError(
                f"set_epoch or the sampler overwrites {self._refused}, which the dataset reads, so one "
                "worker or rank would change the rows of another: keep the epoch in an attribute, or name "
                "the file after its epoch and write it only if it is missing"
            )

    def _note(self, file: str, flags: int) -> None:
        if len(self.paths) < _MOST_FILES and flags & os.O_ACCMODE == os.O_RDONLY and not flags & os.O_TRUNC:
            if (path := os.path.abspath(file)) not in self.paths and not path.endswith((".py", ".pyc")):
                self.paths.append(path)
