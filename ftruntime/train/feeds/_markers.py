"""Creates and lists the empty files by which ranks tell each other where their shards have ended."""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path

from ftruntime.checkpoints.object_path import as_object
from ftruntime.stalled_disk import DiskCalls


class Markers:
    """Keeps markers in folders or in an object store. Training can do without them, so errors are ignored,
    and an object store that does not answer is awaited only briefly."""

    def __init__(self) -> None:
        self._requests = DiskCalls()

    def create(self, marker: Path) -> bool:
        """Create ``marker``. Returns False only if another process has done so before."""
        try:
            if (remote := as_object(marker)) is not None:
                self._requests.unless_stalled(lambda: remote.write_bytes(b"", exclusive=True))
            else:
                marker.parent.mkdir(parents=True, exist_ok=True)
                marker.touch(exist_ok=False)
        except OSError as error:
            return not isinstance(error, FileExistsError)
        return True

    def names(self, folder: Path) -> list[str]:
        with suppress(OSError):
            if (remote := as_object(folder)) is not None:
                return sorted(self._requests.unless_stalled(remote.sizes))
            return [file.name for file in folder.iterdir()]
        return []

    def delete_all(self, folder: Path) -> None:
        if (remote := as_object(folder)) is None:
            shutil.rmtree(folder, ignore_errors=True)
        elif names := self.names(folder):
            with suppress(OSError):
                self._requests.unless_stalled(lambda: remote.unlink_in_bulk(names))
