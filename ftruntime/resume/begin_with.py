"""Remembers a job's ``--begin-with`` beside its checkpoints, so that a new pod does not go back to it again.

    PLACE/begin-with-JOB_ID.json

A job has at most one such record. Each launch moves it to its own id, or deletes it if it lacks that flag.
A path outside the place needs none, because it never wins over the job's own checkpoints.
"""

from collections.abc import Collection, Sequence
from pathlib import Path

import msgspec

from ftruntime.checkpoints._kept import MARKS_FINISH, keep_file
from ftruntime.checkpoints.catalogue import holds, step_in
from ftruntime.checkpoints.inventory import launch_note, read_launch
from ftruntime.checkpoints.job_note import JobNote, Saved, StoredJob
from ftruntime.checkpoints.jobs import job_note
from ftruntime.checkpoints.notes import read_note, write_note
from ftruntime.checkpoints.object_path import location
from ftruntime.checkpoints.runs import read_run

PREFIX = "begin-with-"


class Record(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Holds the flag's ``path`` below the place, and the job's runs from before it was first given."""

    path: str
    earlier_runs: tuple[str, ...] = ()


class BeginWith:
    """The flag that is ``given`` to a launch in ``folder``. Raises OSError, BadCheckpoint and ConfigError."""

    def __init__(self, folder: Path, place: Path, given: Path | None) -> None:
        self._folder, self._place = folder, place
        self._file = place / f"{PREFIX}{read_launch(folder).job_id}.json"
        self._found = [self._file]
        self._record: Record | None = None
        if given is not None and place.resolve() in given.resolve().parents:
            self._record = Record(str(given.resolve()).removeprefix(str(place.resolve())).strip("/"))

    def saved_since(
        self, here: JobNote, own: Sequence[StoredJob], given_to: Collection[str]
    ) -> list[StoredJob]:
        """Return the ``own`` jobs with only what they have saved since the flag was first given. ``given_to``
        are ids that are known to have had it."""
        homes = [here, *(job.note for job in own)]
        inside = launch_note(self._folder, self._place)  # a job writes no note into its own folder
        self._found = [
            file
            for file in self._place.glob(f"{PREFIX}*.json")
            if (job_note(self._place, file.name[len(PREFIX) : -len(".json")]) or inside) in homes
        ]
        if self._record is None:
            return []
        path = self._record.path
        runs = {_run_of(saved) for job in own if job.id not in given_to for saved in job.saved}
        newest = max((saved for job in own for saved in job.saved), default=None)
        if newest is not None and _began_unrecorded(location(newest.path).parent, self._place / path):
            runs.discard(_run_of(newest))
        stored = (read_note(file, Record) for file in self._found)
        self._record = next(
            (one for one in stored if one and one.path == path), Record(path, (*sorted(runs),))
        )
        earlier = self._record.earlier_runs
        return [
            job._replace(saved=tuple(one for one in job.saved if _run_of(one) not in earlier)) for job in own
        ]

    def store(self) -> None:
        """Make this launch's record the job's only one."""
        if self._record is not None:
            stored = read_note(self._file, Record)
            # Writing would create the place, and so hide that its volume is not mounted.
            if (stored is None or stored.path != self._record.path) and self._place.exists():
                write_note(self._file, self._record)
        for file in self._found:
            if (file != self._file or self._record is None) and file.exists():
                file.unlink(missing_ok=True)


def _run_of(saved: Saved) -> str:
    return location(saved.path).parent.name


def _began_unrecorded(folder: Path, given: Path) -> bool:
    """Whether a release that kept no record has begun the run in ``folder`` with ``--begin-with given``."""
    if holds(folder, MARKS_FINISH) or (run := read_run(folder)) is None:
        return False
    if run.began_with and (given.name == run.began_with or holds(given, run.began_with)):
        return True
    return run.config.origin.step == step_in(given) and keep_file(given).exists()
