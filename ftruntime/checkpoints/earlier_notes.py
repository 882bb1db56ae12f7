"""Reads the files by which releases up to 0.4 told their jobs apart. Nothing writes them any more.

    FOLDER/job-id, checkpoints-at, checkpoints-of, begins-with, begins-with-option   now ``launched.json``
    PLACE/start-KEY.json            now ``job-ID.json``
    OUTPUT_DIR/fthsdp-saves.json    now an entry in each ``checkpoint-N/trainer_state.json``

All functions raise OSError and ConfigError.
"""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from .notes import read_note

# By the field of ``inventory.Launch`` that has replaced each.
LAUNCH_FILES: Final = {
    "job_id": "job-id",
    "checkpoints": "checkpoints-at",
    "folder": "checkpoints-of",
    "begins_with": "begins-with",
    "given": "begins-with-option",
}
MOST_REPETITIONS: Final = 64  # of one command in a batch script


class _Start(msgspec.Struct):
    place: str
    job_id: str
    requeues: int = 0


class Save(msgspec.Struct):
    """The job that has written a ``checkpoint-N`` into ``output_dir``."""

    job: _Start
    output_dir: str


class EarlierStart(NamedTuple):
    """A job of release 0.4 without a launcher. ``is_last`` says that its script had made no later Trainer."""

    place: Path
    job_id: str
    is_last: bool


def launch_fields(folder: Path) -> dict[str, str]:
    return {field: read_note(folder / name, str) or "" for field, name in LAUNCH_FILES.items()}


def earlier_starts(
    places: Sequence[Path],
    command: tuple[object, ...],
    agents: Sequence[str],
    slurm_job: tuple[str | None, ...],
    requeues: int,
) -> Iterator[EarlierStart]:
    """Yield the jobs that ``command`` has run under these torchrun ``agents``, or in an earlier attempt of
    the Slurm job. Only a hash of all that is stored, so each number of the Trainer is tried."""
    files = {file.name: file for place in places for file in place.glob("start-*.json")}
    repetitions = [(*slurm_job, count) for count in range(min(len(files), MOST_REPETITIONS))]
    for scope in itertools.chain(((agent,) for agent in agents), repetitions):
        keys = (repr((scope, *command, trainer)).encode() for trainer in range(len(files)))
        names = (f"start-{hashlib.blake2b(key, digest_size=8).hexdigest()}.json" for key in keys)
        found = [files[name] for name in names if name in files]
        for file in found:
            start = read_note(file, _Start)
            if start is not None and (len(scope) == 1 or start.requeues < requeues):
                yield EarlierStart(file.parent, start.job_id, file is found[-1])


def earlier_saves(output_dir: Path) -> dict[int, Save]:
    """Return who has written each ``checkpoint-N`` by N, and for 0 the job that began there last."""
    return read_note(output_dir / "fthsdp-saves.json", dict[int, Save]) or {}
