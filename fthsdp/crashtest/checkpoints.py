"""Finds the checkpoints that a tested job has written, and damages or moves them between two submissions."""

from __future__ import annotations

import re
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from faultinject.vocabulary import CheckpointDamaged
from ftruntime.checkpoints.catalogue import RECORDED

from .records import AnyRecord, Struck, Wrote


class Save(NamedTuple):
    """The files that a job without a Trainer wrote after one update.

    update:      the ``start`` and ``index`` of that update's record
    finished_at: the index of the first record that shows all writers to have gone on; None if none does
    """

    paths: list[Path]
    update: tuple[str, int]
    finished_at: int | None

    def files(self, run: Path) -> list[Path]:
        """Return the files that are still in the folder ``run``, the largest first. A link may lead to a
        file of the user's, so it does not count. A folder stands for the files in it."""
        named = {file for path in self.paths for file in (path, *path.rglob("*")) if file.is_file()}
        found = [file for file in named if file.resolve().is_relative_to(run)]
        return sorted(found, key=lambda file: (-file.stat().st_size, file))


def kind_of_file(path: Path | str) -> str:
    """Return what the files of successive checkpoints have in common: their path without its numbers."""
    return re.sub(r"\d+", "#", str(path))


def saves_optimizer(records: Sequence[AnyRecord]) -> bool:
    """Return whether a job was seen to save an optimizer. Its other saves are then no checkpoints."""
    return any(isinstance(record, Wrote) and record.has_optimizer for record in records)


def saves(records: Sequence[AnyRecord], with_optimizer: bool) -> list[Save]:
    """Return the saves that followed an update, oldest first. With ``with_optimizer``, leave out those that
    hold none, such as the best weights so far."""
    whole = {(each.start, each.index) for each in records if isinstance(each, Wrote) and each.has_optimizer}
    paths: dict[tuple[str, int], list[Path]] = {}
    writing: dict[tuple[str, int], set[int]] = {}  # the processes that have not gone on since
    finished: dict[tuple[str, int], int] = {}
    for place, record in enumerate(records):
        if isinstance(record, Wrote):
            if record.index >= 0:
                key = (record.start, record.index)
                paths.setdefault(key, []).append(Path(record.path))
                writing.setdefault(key, set()).add(-1 if record.in_background else record.pid)
                finished.pop(key, None)
        elif not getattr(record, "point", "").startswith("checkpoint.") or not isinstance(record, Struck):
            for key in [key for key, writers in writing.items() if record.pid in writers]:
                writing[key].remove(record.pid)
                if not writing[key]:
                    finished[key] = place
                    del writing[key]
    return [
        Save(files, key, finished.get(key))
        for key, files in paths.items()
        if key in whole or not with_optimizer
    ]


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
            file.write_bytes(self._backup[:half] + bytes(~byte & 255 for byte in self._backup[half:]))
        self._damaged = file.read_bytes() if file.exists() else None

    def repair(self) -> None:
        """Put the file back, unless the job has replaced or deleted its checkpoint meanwhile."""
        content = self._file.read_bytes() if self._file.exists() else None
        if self._file.parent.is_dir() and content == self._damaged:
            self._file.write_bytes(self._backup)


class Unmounted:
    """Shows an empty folder in place of ``folder``, as a mount point does before its volume is there."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._volume = folder.rename(folder.parent.with_name("volume"))
        folder.mkdir()

    def repair(self) -> None:
        """Mount the volume, which hides what the job has written to the mount point."""
        self._folder.rename(tempfile.mkdtemp(dir=self._volume.parent))
        self._volume.rename(self._folder)


def next_folder(old: Path, new: Path, change: str) -> list[str]:
    """Prepare the folder ``new`` as ``JobKilled.folder`` says, and return more options for the launcher."""
    if change == "begin_with":
        return ["--begin-with", str(old / "checkpoints")]
    if change == "moved":
        old.rename(new)
    else:
        new.mkdir()
        (old / "checkpoints").rename(new / "checkpoints")
        shutil.rmtree(old)
    return []
