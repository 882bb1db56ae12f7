"""Finds the checkpoints that a tested job has written, and damages or moves them between two submissions."""

import dataclasses
import re
import shutil
import struct
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from faultinject.vocabulary import CheckpointDamaged
from ftruntime.checkpoints.catalogue import RECORDED, sums_of

from .history import Whole, whole_of
from .records import Exported, Operation, Record, Rested, Update, Wrote

# The header of a tensor's elements in an archive of ``torch.save``. It ends with the lengths of what follows.
ELEMENTS: Final = re.compile(rb"PK\x03\x04.{22}(.{4})(?=\w+/data/0)", re.DOTALL)


class Save(NamedTuple):
    """The files that a job without a Trainer wrote after one update.

    update:      the ``start`` and ``index`` of that update's record
    finished_at: the index of the log record by which all its writers had finished, or None
    step:        the number of updates that the saved state contains
    """

    paths: list[Path]
    update: tuple[str, int]
    finished_at: int | None
    step: int = 0

    def files(self, run: Path) -> list[Path]:
        """Return this save's files that still exist under ``run``, largest first. Folders are searched
        recursively. Symlinks that lead out of ``run`` are skipped, as they may point to user files."""
        named = {file for path in self.paths for file in (path, *path.rglob("*")) if file.is_file()}
        found = [file for file in named if file.resolve().is_relative_to(run)]
        return sorted(found, key=lambda file: (-file.stat().st_size, file))


def saves_optimizer(records: Sequence[Record]) -> bool:
    """Return whether the job was seen to save an optimizer. If so, saves without one are not checkpoints."""
    return any(isinstance(record, Wrote) and record.has_optimizer for record in records)


def saves(records: Sequence[Record], with_optimizer: bool) -> list[Save]:
    """Return the saves that followed an update, oldest first. With ``with_optimizer``, leave out those
    without optimizer state, such as a file of the best weights so far."""
    whole = {(each.start, each.index) for each in records if isinstance(each, Wrote) and each.has_optimizer}
    found: dict[tuple[str, int], Save] = {}
    writing: dict[tuple[str, int], set[tuple[int, int]]] = {}  # the processes and threads that are at it
    for place, record in enumerate(records):
        if isinstance(record, Wrote):
            if record.index >= 0:
                key = (record.start, record.index)
                earlier = found[key].paths if key in found else []
                # A later save may use the temporary name again.
                paths = [
                    path for path in earlier if not record.source or not path.is_relative_to(record.source)
                ]
                found[key] = Save([*paths, Path(record.path)], key, None, record.step)
                writing.setdefault(key, set()).add((record.pid, record.thread))
        elif not _is_within_save(record):
            writer = (record.pid, record.thread if isinstance(record, Rested) else 0)
            for key in [key for key, writers in writing.items() if writer in writers]:
                writing[key].remove(writer)
                if not writing[key]:
                    found[key] = found[key]._replace(finished_at=place)
                    del writing[key]
    return [save for key, save in found.items() if key in whole or not with_optimizer]


def _is_within_save(record: Record) -> bool:
    return isinstance(record, Operation | Exported) or getattr(record, "point", "").startswith("checkpoint.")


def exports(records: Sequence[Record], folder: Path) -> set[Path]:
    """Return the files that the script has left after its last update, relative to ``folder``."""
    last = max((place for place, record in enumerate(records) if isinstance(record, Update)), default=0)
    paths = [Path(record.path) for record in records[last:] if isinstance(record, Wrote)]
    return {path.relative_to(folder) for path in paths if path.is_relative_to(folder) and has_content(path)}


def export_histories(records: Sequence[Record], folder: Path) -> dict[str, list[Exported]]:
    """Map each exported file's path, relative to ``folder``, to all that was written or renamed there. An
    export has no weights if they cannot be compared, as when rank 0 did not write them."""
    found: dict[Path, list[Exported]] = {}
    for each in records:
        if isinstance(each, Exported) and each.position:
            found.setdefault(Path(each.path), [dataclasses.replace(each, weights=None)])
        elif isinstance(each, Exported):
            found.setdefault(Path(each.path), []).append(each)
        elif isinstance(each, Wrote) and each.source:
            for path in [path for path in found if path.is_relative_to(each.source)]:
                last = found.pop(path)[-1]
                found.setdefault(each.path / path.relative_to(each.source), []).append(last)
        elif isinstance(each, Wrote) and each.has_optimizer:
            found.pop(Path(each.path), None)
    return {str(path).removeprefix(str(folder)): exports for path, exports in found.items()}


def exported_weights(records: Sequence[Record], folder: Path) -> dict[str, Whole | None]:
    """Return the last weights of each file in ``export_histories``, or None if they cannot be compared."""
    last = {path: exports[-1].weights for path, exports in export_histories(records, folder).items()}
    return {path: whole_of([weights]) if weights else None for path, weights in last.items()}


def has_content(path: Path) -> bool:
    return path.exists() and path.stat().st_size > 0


def recorded_checkpoints(job_folder: Path) -> list[Path]:
    """Return the recorded checkpoints of a launched job, oldest first."""
    found = [marker.parent for marker in (job_folder / "checkpoints").glob(f"*/step-*/{RECORDED}")]
    return sorted(found, key=step_of)


def step_of(checkpoint: Path) -> int:
    return int(checkpoint.name.split("-")[1])


class Damage:
    """Damages one file, and can put it back as an operator would from a backup."""

    def __init__(self, file: Path, fault: CheckpointDamaged) -> None:
        self._file = file
        self._backup = file.read_bytes()
        half = len(self._backup) // 2
        if fault.damage == "missing":
            file.unlink()
        elif fault.damage == "truncated":
            file.write_bytes(self._backup[:half])
        else:
            file.write_bytes(_torn(self._backup, file.with_name(sums_of(0)).exists()))
        self._damaged = file.read_bytes() if file.exists() else None

    def repair(self) -> None:
        """Restore the damaged file, unless the job has replaced or deleted its checkpoint meanwhile."""
        content = self._file.read_bytes() if self._file.exists() else None
        if self._file.parent.is_dir() and content == self._damaged:
            self._file.write_bytes(self._backup)


def _torn(content: bytes, has_checksums: bool) -> bytes:
    """Return a damaged copy of ``content``, in which the bits of the second half are inverted.

    If the file ``has_checksums``, invert only one byte of one tensor, to test that the reader verifies them.
    More damage would make the load fail even if the reader verified nothing.
    """
    start = len(content) // 2
    end = len(content)
    if has_checksums and (headers := list(ELEMENTS.finditer(content))):
        header = headers[len(headers) // 2]
        start = header.end() + sum(struct.unpack("<HH", header[1]))
        end = start + 1
    return content[:start] + bytes(~byte & 255 for byte in content[start:end]) + content[end:]


class Unmounted:
    """Simulates a volume that is not mounted, by replacing ``folder`` with an empty one until ``repair``."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._volume = folder.rename(folder.parent.with_name("volume"))
        folder.mkdir()

    def repair(self) -> None:
        """Put the original folder back. As with a real mount, files written there meanwhile are hidden."""
        self._folder.rename(tempfile.mkdtemp(dir=self._volume.parent))
        self._volume.rename(self._folder)


def next_folder(old: Path, new: Path, change: str) -> list[str]:
    """Prepare the folder ``new`` for the job's restart, and return extra launcher options. ``change`` selects
    whether to move all of ``old``, move only its checkpoints, or start a new job from those checkpoints."""
    if change == "begin_with":
        return ["--begin-with", str(old / "checkpoints")]
    if change == "moved":
        old.rename(new)
    else:
        new.mkdir()
        (old / "checkpoints").rename(new / "checkpoints")
        shutil.rmtree(old)
    return []
