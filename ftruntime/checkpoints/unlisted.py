"""Finds the valid checkpoints that the head does not list, because their writer or the store died first.

Release 0.4 did not seal those, and left two kinds of note instead, which are still read:

    checkpoints/ROOT/unlisted-REPLICA.json   names the last such checkpoint of a replica
    checkpoints/ROOT/rollback.json           the job's latest rollback
"""

import contextlib
from collections.abc import Collection
from pathlib import Path
from typing import Final

import msgspec

from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.going_back import saved_step
from ftruntime.protocol.head import Checkpoint, Head, Rollback, Written
from ftruntime.protocol.ids import Step
from ftruntime.protocol.timeline import with_listed

from .catalogue import WITHDRAWN, BadCheckpoint, is_original, is_published, is_valid, read_seal, step_in
from .notes import read_note
from .rotation import seal
from .runs import job_of

ROLLBACK: Final = "rollback.json"


class Unlisted(msgspec.Struct, frozen=True):
    """A complete ``checkpoint``, and the latest ``rollback`` that its writer knew of."""

    checkpoint: Checkpoint
    rollback: Rollback | None


def written_after(folder: Path, step: Step) -> tuple[Written, ...]:
    """Return the valid checkpoints beyond ``step`` of the run in ``folder``. Raises OSError, ConfigError."""
    try:
        paths = sorted(folder.iterdir(), key=str)  # ``glob`` would hide an outage
    except FileNotFoundError, NotADirectoryError:
        return ()
    found = [Written(note.checkpoint) for note in unlisted_in(folder) if note.checkpoint.step > step]
    for path in paths:
        if step_in(path) > step and is_valid(path) and is_original(path):
            with contextlib.suppress(BadCheckpoint):
                # A seal without a round was added after the head had listed it, so the head has dropped it.
                if (one := read_seal(path)).round:
                    checkpoint = Checkpoint(one.name, one.step, one.lineage, one.ledger)
                    found.append(Written(checkpoint, one.round, one.timeline))
    return tuple(found)


def with_unlisted(config: JobConfig, head: Head, folder: Path) -> Head:
    """Return ``head`` as if it listed the newest valid checkpoint in its run's ``folder``, as it will before
    any rollback. Raises OSError and ConfigError."""
    for written in () if head.stored(head.end.lineage) else written_after(folder, saved_step(head)):
        head = with_listed(config, head, written) or head
    return head


def unlisted_in(folder: Path) -> list[Unlisted]:
    """Return the noted checkpoints that still exist, the newest first. Raises OSError and ConfigError."""
    found = []
    for note in filter(None, {read_note(file, Unlisted) for file in folder.glob("unlisted-*.json")}):
        path = folder / note.checkpoint.name
        with contextlib.suppress(BadCheckpoint):
            if is_published(path) and not (path / WITHDRAWN).exists():
                found.append(note)
    return sorted(found, key=lambda note: -note.checkpoint.step)


def seal_unlisted(checkpoints: Path, others: Collection[str]) -> None:
    """Seal the noted checkpoints of a job that has lost its store, unless it has rolled back since. Those
    of the jobs with the ids ``others`` are left alone. Raises OSError, BadCheckpoint and ConfigError."""
    for folder in {file.parent for file in checkpoints.glob("*/unlisted-*.json")}:
        for note in unlisted_in(folder):
            path = folder / note.checkpoint.name
            if job_of(path) not in others and read_note(folder / ROLLBACK, Rollback) in (None, note.rollback):
                seal(path, Written(note.checkpoint))
