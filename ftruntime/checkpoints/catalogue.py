"""The layout of the checkpoint folder, and the functions that mark, find, verify and delete checkpoints.

A checkpoint is valid once the head has listed it. Obsolete checkpoints are deleted.

    checkpoints/JOB/step-40-1f2e3d4c/            written under another name, and renamed when complete
                                     recorded.json   added once the head lists the checkpoint
                                     format.json     the number of the format; the first release wrote none
                    initial/                     the state with which the job began

``JOB`` is the beginning of the job's lineage root, so no two jobs share a folder.
"""

from __future__ import annotations

import hashlib
import os
import secrets
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from ftruntime.formats import refusal_of_json
from ftruntime.protocol.head import MILESTONE, Checkpoint
from ftruntime.protocol.ids import Lineage, Step

RECORDED = "recorded.json"
NUMBER = "format.json"
# Version of the names and parts in a checkpoint. 2 adds the optional keys "state", "buffers" and "rank".
FORMAT = 2


class BadCheckpoint(ValueError):
    """A checkpoint that cannot be used. The message names the file and what is wrong with it."""


class Manifest(msgspec.Struct, frozen=True):
    """A copy of the head's entry for a checkpoint. It is enough to resume from the checkpoint without the
    head."""

    step: Step
    lineage: Lineage
    ledger: tuple[int, ...]


def folder_of(checkpoints: Path, root: Lineage) -> Path:
    """Return the folder below ``checkpoints`` that belongs to the job with the lineage root ``root``."""
    return checkpoints / root[:12]


def durable(path: Path, *parts: Any) -> None:
    """Write ``parts`` to ``path`` atomically and durably. Raises OSError.

    The temporary name is random: replicas in containers with equal process ids may write the same file at
    once (!).
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    fresh = path.with_name(f"{path.name}.{secrets.token_hex(8)}.new")
    try:
        with fresh.open("wb") as file:
            for part in parts:
                file.write(part)
            file.flush()
            os.fsync(file.fileno())
        os.replace(fresh, path)
    finally:
        fresh.unlink(missing_ok=True)
    flush(path.parent)


def flush(folder: Path) -> None:
    """Sync the directory ``folder``, so that files created or renamed in it survive a power loss."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def settle(folder: Path, recorded: Sequence[Checkpoint], kept: int) -> None:
    """Mark the checkpoints that the head lists (at most ``kept``), and delete those that it can never list.

    Nothing is deleted until the list is full, and then only checkpoints older than all listed ones. That
    protects the newest one and any that is still being written. Milestones are never deleted, and do not
    count towards ``kept``. Raises OSError.
    """
    for c in recorded:
        if (folder / c.name).is_dir() and not (folder / c.name / RECORDED).exists():
            durable(folder / c.name / RECORDED, msgspec.json.encode(Manifest(c.step, c.lineage, c.ledger)))
    rotating = [c for c in recorded if not c.milestone]
    if len(rotating) >= kept:
        oldest = min(c.step for c in rotating)
        for path in folder.glob("step-*"):
            if not path.name.endswith(MILESTONE) and int(path.name.split("-")[1]) < oldest:
                delete(path)


def delete(path: Path) -> None:
    """Delete a checkpoint. Its marker goes first, so that a half-deleted checkpoint is never taken as
    valid."""
    (path / RECORDED).unlink(missing_ok=True)
    shutil.rmtree(path, ignore_errors=True)


def newest(path: Path) -> Path:
    """Return the checkpoint at ``path``, or else the intact recorded checkpoint with the highest step below
    it.

    Raises BadCheckpoint if there is none.
    """
    found = [*path.glob(RECORDED), *path.glob(f"*/{RECORDED}"), *path.glob(f"*/*/{RECORDED}")]
    if not found:
        raise BadCheckpoint(f"{path} has no recorded checkpoint: give a folder in which a job has saved some")
    found.sort(key=lambda file: (manifest(file.parent).step, file.stat().st_mtime), reverse=True)
    for file in found:
        if whole(file.parent):
            return file.parent
    raise BadCheckpoint(f"{path} has {len(found)} recorded checkpoints, and all are damaged")


def whole(path: Path) -> bool:
    """Whether the checkpoint has exactly the torch files that its ranks wrote, with matching checksums."""
    sums: dict[str, str] = {}
    try:
        for file in path.glob("sums-*.json"):
            sums |= msgspec.json.decode(file.read_bytes(), type=dict[str, str])
        there = {file.name for file in path.glob("*.distcp")} | {".metadata"} | (sums.keys() & {NUMBER})
        return there == sums.keys() and all(checksum(path / name) == sums[name] for name in sums)
    except (OSError, ValueError):
        return False


def write_format(path: Path) -> None:
    """Write the format number into the checkpoint at ``path``. Raises OSError."""
    durable(path / NUMBER, msgspec.json.encode({"format": FORMAT}))


def check_format(path: Path) -> None:
    """Verify that this release can read the format of the checkpoint at ``path``. Raises BadCheckpoint."""
    file = path / NUMBER
    if file.exists() and (why := refusal_of_json(file.read_bytes(), FORMAT)):
        raise BadCheckpoint(f"{file}: {why}")


def sums_of(rank: int) -> str:
    """Return the name of the file that holds the checksums of the files that ``rank`` has written."""
    return f"sums-{rank:05d}.json"


def checksum(file: Path) -> str:
    """Return the BLAKE2b checksum of a file's content, in hexadecimal. Raises OSError."""
    with file.open("rb") as content:
        return hashlib.file_digest(content, lambda: hashlib.blake2b(digest_size=16)).hexdigest()


def manifest(path: Path) -> Manifest:
    """Read the manifest of the checkpoint at ``path``. Raises BadCheckpoint."""
    check_format(path)
    try:
        return msgspec.json.decode((path / RECORDED).read_bytes(), type=Manifest)
    except (OSError, msgspec.MsgspecError) as error:
        raise BadCheckpoint(f"{path / RECORDED} cannot be read: {error}") from None
