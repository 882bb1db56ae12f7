"""Reads the files by which earlier releases told their jobs apart. Nothing writes them any more.

    FOLDER/job-id, checkpoints-at, checkpoints-of, begins-with, begins-with-option   now ``launched.json``
    PLACE/start-KEY.json            now ``job-ID.json``
    OUTPUT_DIR/fthsdp-saves.json    now an entry in each ``checkpoint-N/trainer_state.json``

All functions raise OSError and ConfigError.
"""

import hashlib
import itertools
import os
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from ._kept import early_file
from .job_note import JobNote, StoredJob, described
from .jobs import run_folders
from .notes import read_note
from .object_path import location
from .runs import read_run, run_of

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


def launch_fields(folder: Path) -> dict[str, str]:
    return {field: read_note(folder / name, str) or "" for field, name in LAUNCH_FILES.items()}


def earlier_saves(output_dir: Path) -> dict[int, Save]:
    """Return who has written each ``checkpoint-N`` by N, and for 0 the job that began there last."""
    return read_note(output_dir / "fthsdp-saves.json", dict[int, Save]) or {}


def add_earlier_starts(
    notes: dict[Path, dict[str, JobNote]], here: JobNote, agents: Sequence[str], variables: object
) -> None:
    """Make up ``notes`` for the jobs that release 0.4 has run with this command and its ``variables``, under
    one of the torchrun ``agents`` or in an earlier attempt of the Slurm job."""
    for place, job_id, number, is_last in _starts(list(notes), agents, variables):
        runs = list(filter(None, map(read_run, run_folders(place, job_id))))
        if runs and job_id not in notes[place]:
            run = max(runs, key=lambda one: one.number)
            own = described(here.description, run.script or {}, run.program, run.config.ranks_per_replica)
            notes[place][job_id] = JobNote(
                attempts=dict.fromkeys(here.attempts, ""),
                description=replace(own, files=None),
                process="of release 0.4",
                number=number,
                loop="open" if is_last else "followed",
            )


def _starts(
    places: Sequence[Path], agents: Sequence[str], variables: object
) -> Iterator[tuple[Path, str, int, bool]]:
    """Only a hash of the command is stored, so each number of the Trainer is tried."""
    files = {file.name: file for place in places for file in place.glob("start-*.json")}
    slurm_job = os.environ.get("SLURM_CLUSTER_NAME"), os.environ.get("SLURM_JOB_ID")
    repetitions = [(*slurm_job, count) for count in range(min(len(files), MOST_REPETITIONS))]
    for scope in itertools.chain(((agent,) for agent in agents), repetitions):
        keys = (repr((scope, sys.argv, variables, trainer)).encode() for trainer in range(len(files)))
        names = (f"start-{hashlib.blake2b(key, digest_size=8).hexdigest()}.json" for key in keys)
        found = [files[name] for name in names if name in files]
        for number, file in enumerate(found):
            start = read_note(file, _Start)
            if start and (
                len(scope) == 1 or start.requeues < int(os.environ.get("SLURM_RESTART_COUNT") or 0)
            ):
                yield file.parent, start.job_id, number, file is found[-1]


def add_earlier_saves(noted: dict[str, JobNote], output_dir: Path) -> None:
    """Add to the ``noted`` jobs of a place what release 0.4 has exported into ``output_dir``."""
    for step, save in sorted(earlier_saves(output_dir).items()):
        if not (note := noted.get(save.job.job_id, JobNote())).started_unix_s:
            noted[save.job.job_id] = replace(note, folder=save.output_dir, exported=step)


def migrated(jobs: Sequence[StoredJob]) -> list[StoredJob]:
    """Give the notes up to format 5 what they lack: their files, their number, and an early end."""

    def with_files(job: StoredJob) -> StoredJob:
        note = job.note
        if note.description.files is not None or not note.process or not job.saved:
            return job
        last = location(job.saved[-1].path)
        program = run.program if (run := run_of(last)) else None
        started = (one.note.started_unix_s for one in jobs if one.note.process == note.process)
        note = replace(
            note,
            description=replace(note.description, files=program.files if program else {}),
            number=note.number or sum(at < note.started_unix_s for at in started),
            left=note.left or ("break" if note.loop == "open" and early_file(last).exists() else ""),
        )
        return job._replace(note=note, is_old=True)

    return list(map(with_files, jobs))
