"""Seals checkpoints, which marks them as valid (``catalogue.py``), notes the rollbacks that cut them off, and
deletes the job's obsolete ones and nothing else."""

import contextlib
import errno
import re
import secrets
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from ftruntime.observe import inform
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.head import CANDIDATE, MILESTONE, SKIPPING, Checkpoint, Fork, Written
from ftruntime.protocol.ids import Step

from . import catalogue
from ._kept import is_kept
from .object_path import _Refusal, is_url
from .runs import read_run, read_skips

NAME_OR_DRAFT: Final = re.compile(rf"{catalogue.NAME.pattern}(\.(part|by)-\d+-\d+)?")
# Unlike a full disk or an outage, these do not pass.
_LASTING: Final = (
    errno.EROFS,
    errno.EACCES,
    errno.EPERM,
    errno.ENOSYS,
    errno.ENOTSUP,
    errno.EINVAL,
    errno.EXDEV,
)


def settle(folder: Path, listed: Sequence[Checkpoint], kept: int, resumed_at: Step = 0) -> None:
    """Mark the checkpoints that the head has ``listed`` as valid, and delete obsolete ones in ``folder``.

    An ordinary checkpoint is deleted only if the head lists at least ``kept`` ordinary ones, and all of those
    are newer. That protects the newest checkpoint and any that is still being written. Two kinds of
    checkpoint do not count towards ``kept``:

    - Milestones, which are never deleted.
    - Candidates, and checkpoints made while updates were being skipped. Each is deleted as soon as a newer
      one is listed in its place.

    One that ``is_kept`` always stays. Deletions up to step ``resumed_at`` are logged. Raises OSError.
    """
    # Without its store a job continues from a sealed checkpoint, so nothing is deleted if this fails (!).
    seal_all(folder, listed)
    rotating = [checkpoint.step for checkpoint in listed if checkpoint.rotates]
    oldest = min(rotating, default=0) if len(rotating) >= kept else 0
    newest = max((checkpoint.step for checkpoint in listed), default=0)
    obsolete = []
    for path in sorted(folder.glob("step-*")):  # a checkpoint before its upload
        if named := NAME_OR_DRAFT.fullmatch(path.name):
            stays = named["kind"] == MILESTONE and (
                catalogue.PART not in path.name or catalogue.is_pointed_to(path)
            )
            stays |= named["kind"] == CANDIDATE and any(path.name.startswith(one.name) for one in listed)
            is_doubtful = named["kind"] in (SKIPPING, CANDIDATE)
            if not stays and int(named["step"]) < (newest if is_doubtful else oldest):
                reason = superseded(kept) if int(named["step"]) <= resumed_at else ""
                obsolete.append(partial(_delete_if_own, path, reason))
    _do_all(obsolete)


def superseded(kept: int) -> str:
    return f"it was saved before this process began, and there are newer ones (checkpoints_kept is {kept})"


def seal_all(folder: Path, listed: Sequence[Checkpoint]) -> None:
    """Seal those checkpoints in ``folder`` that the head has ``listed`` although their writers could not seal
    them. Raises OSError."""
    if unsealed := [one for one in listed if not (folder / one.name / catalogue.RECORDED).exists()]:
        timeline = max((fork.round for fork in catalogue.forks_in(folder)), default=0)
        _do_all([partial(_seal_late, folder / one.name, Written(one, timeline=timeline)) for one in unsealed])


def _seal_late(path: Path, written: Written) -> None:
    """Seal ``path``, unless it lacks its seal because a replica with a newer head is deleting it."""
    try:
        seal(path, written)
        names = [file.name for file in path.iterdir()]
        if names and all(name.startswith(catalogue.RECORDED) for name in names):
            (path / catalogue.RECORDED).unlink(missing_ok=True)
            catalogue.remove_if_empty(path)
    except FileNotFoundError:
        if path.exists():
            raise


def note_forks(folder: Path, forks: Sequence[Fork]) -> None:
    """Store the head's ``forks`` in the run's ``folder``, for a start without the store. Raises OSError."""
    noted = catalogue.forks_in(folder)
    for fork in forks:
        if fork not in noted and folder.exists():  # creating it would hide that its volume is not mounted
            catalogue.durable(catalogue.fork_file(folder, fork))


def clear_forks(folder: Path) -> None:
    """Delete the forks that an earlier job has left in ``folder``. A new job counts its rounds from 1 again,
    so they would cut its checkpoints off. Raises OSError."""
    for fork in catalogue.forks_in(folder):
        catalogue.fork_file(folder, fork).unlink(missing_ok=True)


def _do_all(tasks: Sequence[Callable[[], None]]) -> None:
    """Run all ``tasks``, and then raise the first of their errors as an OSError."""
    errors = []
    for task in tasks:
        try:
            task()
        except (OSError, ValueError) as error:
            errors.append(error)
    if errors:
        raise OSError(str(errors[0]))


def seal(path: Path, written: Written, file: str = catalogue.RECORDED) -> None:
    """Mark the checkpoint at ``path`` as valid, if it exists. Raises OSError."""
    if catalogue.is_sealed(path) or not path.is_dir():
        return
    listed = written.checkpoint
    run = read_run(path.parent)
    content = catalogue.Seal(
        listed.step,
        listed.lineage,
        listed.ledger,
        name=listed.name,
        job="" if run is None else run.job_id,
        files=catalogue.checksum_of_files(path),
        settings="" if run is None else msgspec.json.encode(run).decode(),
        skips=read_skips(path.parent),
        format=catalogue.SEAL_FORMAT,
        round=written.round,
        timeline=written.timeline,
    )
    catalogue.durable(path / file, catalogue.with_checksum(content))


def _delete_if_own(path: Path, reason: str = "") -> None:
    """Delete ``path`` if this job has written it and need not keep it, and log any ``reason``.
    ``step-10-bf16`` may be a user's export or copy."""
    if is_kept(path) and (catalogue.PART not in path.name or catalogue.is_pointed_to(path)):
        return
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        is_draft = catalogue.NAME.fullmatch(path.name) is None
        names = () if is_draft else catalogue.sizes_in(path)
        has_our_files = any(
            name in (catalogue.POINTER, catalogue.RECORDED, catalogue.sums_of(0)) or name.endswith(".shard")
            for name in names
        )
        if is_draft or (has_our_files and catalogue.is_original(path)):
            is_logged = reason and "." not in path.name and path.exists()
            catalogue.delete(path)
            if is_logged:
                inform(f"deleted checkpoint {path}: {reason}")
        elif is_url(path) and not names:  # a bucket has kept the folder of a deleted checkpoint
            catalogue.remove_if_empty(path)


def probe(place: Path) -> None:
    """Save, publish, list, read and delete a tiny checkpoint in ``place``, with the calls of a real one.
    Raises OSError."""
    final = place / f"probe-{secrets.token_hex(8)}"
    draft = catalogue.draft_of(final, "0-0")
    content = secrets.token_bytes(16)
    catalogue.write_stream(draft / catalogue.data_of(0), lambda write: write(memoryview(content)))
    catalogue.durable(draft / catalogue.sums_of(0))
    catalogue.publish(draft, final)
    folder = catalogue.files_of(final)
    second_half = bytearray(8)
    catalogue.read_into([memoryview(second_half)], folder / catalogue.data_of(0), 8)
    if catalogue.data_of(0) not in catalogue.sizes_in(folder) or second_half != content[8:]:
        raise OSError(f"{folder} does not hold what was just written there")
    with contextlib.suppress(OSError):  # such a job can save, and reports what it cannot delete
        catalogue.delete(final)
        catalogue.delete(draft)


def refuse_unusable(place: Path) -> None:
    """Raise ConfigError if no save from this host can succeed in ``place``."""
    try:
        probe(place)
    except OSError as error:
        if is_url(place) and isinstance(error, _Refusal | FileNotFoundError):
            remedy = "name a bucket in which every host's credentials may put, get and list objects"
        elif error.errno in _LASTING:
            remedy = "name a folder in which files can be written, synced and renamed, or a bucket's URL"
        else:
            return
        raise ConfigError(f"no checkpoint can be saved in {place} ({error}): {remedy}") from None
