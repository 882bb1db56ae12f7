"""Creates and lists the empty files by which ranks tell each other where their shards have ended."""

import shutil
from contextlib import suppress
from pathlib import Path

from ftruntime.checkpoints.object_path import as_object
from ftruntime.checkpoints.stalled_disk import DiskCalls


class Markers:
    """Keeps markers in folders or in an object store. Training can do without them, so errors are ignored,
    and storage that does not answer is awaited only briefly."""

    def __init__(self) -> None:
        self._requests = DiskCalls()
        self._listed: dict[Path, list[str]] = {}  # the newest answer, which may have come late

    def create(self, marker: Path) -> bool:
        """Create ``marker``. Returns False only if another process has done so before."""
        try:
            self._requests.unless_stalled(lambda: _create(marker))
        except OSError as error:
            return not isinstance(error, FileExistsError)
        return True

    def names(self, folder: Path) -> list[str]:
        """Return the markers in ``folder``, or those of an earlier call if the storage answers late."""

        def list_them() -> None:
            self._listed = {folder: [file.name for file in folder.iterdir()]}

        with suppress(OSError):
            self._requests.unless_stalled(list_them)
        return self._listed.get(folder, [])

    def delete_all(self, folder: Path) -> None:
        with suppress(OSError):
            self._requests.unless_stalled(lambda: _delete_all(folder))


def _create(marker: Path) -> None:
    if (remote := as_object(marker)) is not None:
        remote.write_bytes(b"", exclusive=True)
    else:
        marker.parent.mkdir(parents=True, exist_ok=True)
        marker.touch(exist_ok=False)


def _delete_all(folder: Path) -> None:
    if (remote := as_object(folder)) is None:
        shutil.rmtree(folder, ignore_errors=True)
    elif names := sorted(remote.sizes()):
        remote.unlink_in_bulk(names)
