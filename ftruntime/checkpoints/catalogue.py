"""The layout of the checkpoint folder, and the functions that mark, find, verify and delete checkpoints.

A checkpoint is valid once the head has listed it. Obsolete checkpoints are deleted.

    checkpoints/JOB/step-40-1f2e3d4c/            written under another name, and renamed when complete
                                     recorded.json   added once the head lists the checkpoint
                                     format.json     the number of the format; the first release wrote none
                                     withdrawn       added if an operator gives the checkpoint up
                    step-50-9a8b7c6d-milestone/  never deleted
                    initial/                     the state with which the job began
                    settings-DIGEST.json, skips.json   see ``runs.py``

``JOB`` is the beginning of the job's lineage root, so no two jobs share a folder.

An object store cannot rename a folder. There a replica uploads the files to ``step-40-1f2e3d4c.by-WRITER/``,
where they stay. One small object, ``step-40-1f2e3d4c/files.json``, then names that upload, and so makes the
checkpoint appear whole or not at all.
"""

from __future__ import annotations

import contextlib
import fnmatch
import hashlib
import itertools
import math
import os
import re
import secrets
import shutil
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec

from ftruntime.formats import refusal, refusal_of_json
from ftruntime.protocol.head import MILESTONE, Checkpoint
from ftruntime.protocol.ids import Lineage, Step

from .object_path import as_object

RECORDED = "recorded.json"
WITHDRAWN = "withdrawn"
METADATA = ".metadata"
PART = ".part-"  # in the name of a folder that is being written
UPLOAD = ".by-"  # in the name of an upload to an object store
POINTER = "files.json"
POINTER_FORMAT = 1
SHARD = b"FTSHARD"  # begins a raw state; the number of the format follows, as a digit
SHARD_FORMAT = 1
NUMBER = "format.json"
LAYOUT = "layout.json"
# Version of the names and parts in a checkpoint. 2 adds the optional keys "state", "buffers" and "rank".
# 3 adds the optimizers' own numbers to the plain values.
# 4 has an index for each rank, and may lack the one for all. Other checkpoints are still written as 3.
# 5 adds the layout to 4, and renames the ranks' indexes. Under torch's names, ``dcp.load`` takes one of them
# if that for all is missing, and then loads only a part of each tensor without an error (!).
FORMAT = 5
ONE_INDEX_FORMAT = 3
HASHED_BYTES = 4 << 30  # a larger checkpoint is chosen by its files' names; its readers compare the checksums


class BadCheckpoint(ValueError):
    """A checkpoint that cannot be used. The message names the file and what is wrong with it."""


class Manifest(msgspec.Struct, frozen=True):
    """A copy of the head's entry for a checkpoint. It is enough to resume from the checkpoint without the
    head."""

    step: Step
    lineage: Lineage
    ledger: tuple[int, ...]


class Pointer(msgspec.Struct, frozen=True):
    """Names the upload beside a checkpoint that holds the checkpoint's files."""

    folder: str
    format: int = POINTER_FORMAT


class Format(msgspec.Struct, frozen=True):
    """The format of a checkpoint. ``indexes`` is the number of its ranks if each has an index of its own."""

    format: int = FORMAT
    indexes: int = 0

    @property
    def has_layout(self) -> bool:
        return self.format >= 5

    def index_of(self, rank: int) -> str:
        """Return the name of the index that lists only what ``rank`` has written."""
        return f"index-{rank:05d}{METADATA}" if self.has_layout else f"__{rank}{METADATA}"


def folder_of(checkpoints: Path, root: Lineage) -> Path:
    """Return the folder below ``checkpoints`` that belongs to the job with the lineage root ``root``."""
    return checkpoints / root[:12]


def durable(path: Path, *parts: Any) -> None:
    """Write ``parts`` to ``path`` atomically and durably. Raises OSError.

    The temporary name is random: replicas in containers with equal process ids may write the same file at
    once (!).
    """
    if (remote := as_object(path)) is not None:
        remote.write_bytes(b"".join(parts))
        return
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


def create_once(path: Path, content: bytes) -> None:
    """Write ``content`` to ``path`` unless that exists. Of several writers the first wins. Raises OSError."""
    with contextlib.suppress(FileExistsError):
        if (remote := as_object(path)) is not None:
            remote.write_bytes(content, exclusive=True)
            return
        offer = path.with_name(f"offer-{secrets.token_hex(8)}")
        durable(offer, content)
        try:
            os.link(offer, path)
        finally:
            offer.unlink()


def flush(folder: Path) -> None:
    """Sync the directory ``folder``, so that files created or renamed in it survive a power loss."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def settle(folder: Path, listed: Sequence[Checkpoint], kept: int) -> None:
    """Mark the checkpoints that the head lists (at most ``kept``), and delete those that it can never list.

    Nothing is deleted until the list is full, and then only checkpoints older than all listed ones. That
    protects the newest one and any that is still being written. Milestones are never deleted, and do not
    count towards ``kept``. Raises OSError.
    """
    for c in listed:
        if (folder / c.name).is_dir() and not (folder / c.name / RECORDED).exists():
            durable(folder / c.name / RECORDED, msgspec.json.encode(Manifest(c.step, c.lineage, c.ledger)))
    rotating = [c for c in listed if not c.milestone]
    if len(rotating) >= kept:
        oldest = min(c.step for c in rotating)
        for path in sorted(folder.glob("step-*")):  # a checkpoint before its upload
            milestone = MILESTONE in path.name and PART not in path.name
            if not milestone and int(path.name.split("-")[1]) < oldest:
                delete(path)


def delete(path: Path) -> None:
    """Delete a checkpoint. Its marker goes first, so that a half-deleted checkpoint is never taken as
    valid."""
    (path / RECORDED).unlink(missing_ok=True)
    if (remote := as_object(path)) is not None:
        remote.remove_all()
    else:
        shutil.rmtree(path, ignore_errors=True)


def files_of(path: Path) -> Path:
    """Return the folder that holds the files of the checkpoint at ``path``. Raises OSError, BadCheckpoint."""
    try:
        content = (path / POINTER).read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        return path
    if why := refusal_of_json(content, POINTER_FORMAT):
        raise BadCheckpoint(f"{path / POINTER}: {why}")
    try:
        return path.with_name(msgspec.json.decode(content, type=Pointer).folder)
    except ValueError as error:
        raise BadCheckpoint(f"{path / POINTER} is damaged: {error}") from None


def publish_upload(upload: Path, final: Path) -> bool:
    """Make the complete ``upload`` the checkpoint ``final``. Returns False if another replica's was first.

    Raises OSError, after which it is not known whether the upload is in use.
    """
    create_once(final / POINTER, msgspec.json.encode(Pointer(upload.name)))
    return files_of(final) == upload


def recorded(path: Path) -> list[Path]:
    """Return the checkpoint at ``path``, or the recorded ones up to two levels below it that no operator has
    withdrawn. Raises OSError."""
    if (path / RECORDED).exists():
        return [path]
    return [one for one in below(path, 2) if holds(one, RECORDED) and not (one / WITHDRAWN).exists()]


def below(folder: Path, levels: int) -> Iterator[Path]:
    """Yield the paths up to ``levels`` below ``folder``, but none in a checkpoint, which has files for each
    rank. Raises OSError."""
    for path in folder.glob("*"):
        yield path
        if levels > 1 and not re.match(r"step-\d+-|initial($|\.)", path.name) and not holds(path, RECORDED):
            yield from below(path, levels - 1)


def holds(folder: Path, name: str) -> bool:
    """Whether ``folder`` has a file ``name`` that this user may see. Some versions of ``glob`` would list the
    folder for that. Raises OSError."""
    try:
        return (folder / name).exists()
    except PermissionError:
        return False


def sizes_in(folder: Path) -> dict[str, int]:
    """Return the size of each file in ``folder`` by name, from one listing. Raises OSError."""
    if (remote := as_object(folder)) is not None:
        return remote.sizes()
    sizes = {}
    for file in folder.iterdir():
        with contextlib.suppress(FileNotFoundError):  # a temporary file
            sizes[file.name] = file.stat().st_size
    return sizes


def newest(path: Path, era: Callable[[Path], tuple[int, ...]] = lambda checkpoint: ()) -> Path:
    """Return the checkpoint at ``path``, or else the intact recorded checkpoint below it that has the highest
    ``era``, and in that the highest step.

    Raises BadCheckpoint if there is none.
    """
    found = recorded(path)
    if not found:
        raise BadCheckpoint(f"{path} has no recorded checkpoint: give a folder in which a job has saved some")
    found.sort(key=lambda one: (era(one), manifest(one).step, (one / RECORDED).stat().st_mtime), reverse=True)
    for one in found:
        if whole(one):
            return one
    raise BadCheckpoint(f"{path} has {len(found)} recorded checkpoints, and all are damaged")


def whole(path: Path) -> bool:
    """Whether the checkpoint has all files that its ranks wrote, with matching checksums. Of a large
    one, only the first ``HASHED_BYTES`` are read."""
    return not damage(path, HASHED_BYTES)


def damage(path: Path, hashed_bytes: float = math.inf) -> str:
    """Read the checkpoint at ``path``, and return what is wrong with it, or "" if nothing is. After
    ``hashed_bytes``, files only have to exist."""
    try:
        if (path / RECORDED).exists():
            manifest(path)
        folder = files_of(path)
        sizes = sizes_in(folder)
        shards = sorted(fnmatch.filter(sizes, "rank-*.shard"))
        for shard in shards[: _fitting([sizes[name] for name in shards], hashed_bytes)]:
            read_shard(folder / shard)
        return "" if shards else _torch_damage(folder, sizes, hashed_bytes)
    except FileNotFoundError as error:
        return f"{error.filename or error} is missing"
    except (OSError, BadCheckpoint) as error:
        return str(error)


def _fitting(sizes: Sequence[int], budget: float) -> int:
    """Return how many of the first ``sizes`` fit into ``budget``."""
    return sum(total <= budget for total in itertools.accumulate(sizes))


def _torch_damage(folder: Path, sizes: dict[str, int], hashed_bytes: float) -> str:
    """The metadata is a pickle, so it is searched for the names of files and never loaded."""
    stored = format_of(folder)
    of_ranks = [(sums_of(rank), stored.index_of(rank), data_of(rank)) for rank in range(stored.indexes)]
    for name in itertools.chain(*of_ranks):
        if name not in sizes:
            return f"{folder / name} is missing"
    if of_ranks:
        read = of_ranks[: max(1, _fitting([sizes[data] for _, _, data in of_ranks], hashed_bytes))]
        files = [names[0] for names in read]
        named = {name for names in read for name in names[1:]}
    else:
        files = fnmatch.filter(sizes, "sums-*.json")
        found = re.findall(rb"__\d+_\d+\.distcp", (folder / METADATA).read_bytes())
        named = {METADATA, *(name.decode() for name in found), *fnmatch.filter(sizes, "*.distcp")}
    sums: dict[str, str] = {}
    for name in files:
        try:
            sums |= msgspec.json.decode((folder / name).read_bytes(), type=dict[str, str])
        except ValueError as error:
            return f"{folder / name} is damaged: {error}"
    for name in sorted(named - sums.keys()):
        return f"{folder / name} has no checksum: a file sums-*.json is missing"
    for name, expected in sums.items():
        if name not in sizes:
            return f"{folder / name} is missing"
        hashed_bytes -= sizes[name]
        if hashed_bytes >= 0 and checksum(folder / name) != expected:
            return f"{folder / name} is damaged: its checksum does not fit"
    return ""


def write_shard(path: Path, state: memoryview) -> None:
    """Write one rank's raw ``state`` to ``path``, behind its format and its checksum. Raises OSError."""
    durable(path, SHARD + b"%d" % SHARD_FORMAT + hashlib.blake2b(state, digest_size=16).digest(), state)


def read_shard(path: Path) -> bytes:
    """Return the raw state that ``write_shard`` has written. Raises OSError and BadCheckpoint."""
    content = path.read_bytes()
    number = content[len(SHARD) : len(SHARD) + 1]
    if content.startswith(SHARD) and number.isdigit() and (why := refusal(int(number), SHARD_FORMAT)):
        raise BadCheckpoint(f"{path}: {why}")
    state = content[len(SHARD) + 17 :]
    if not content.startswith(SHARD + b"%d" % SHARD_FORMAT + hashlib.blake2b(state, digest_size=16).digest()):
        raise BadCheckpoint(f"{path} is damaged: its checksum does not fit")
    return state


def write_format(path: Path, indexes: int = 0) -> None:
    """Write the format number into the checkpoint at ``path``. ``indexes`` is the number of its ranks if each
    has an index of its own. Raises OSError."""
    content = {"format": FORMAT, "indexes": indexes} if indexes else {"format": ONE_INDEX_FORMAT}
    durable(path / NUMBER, msgspec.json.encode(content))


def format_of(folder: Path) -> Format:
    """Return what ``write_format`` has written into ``folder``. Raises OSError, BadCheckpoint."""
    try:
        return msgspec.json.decode((folder / NUMBER).read_bytes(), type=Format)
    except FileNotFoundError:  # the first release wrote none
        return Format(1)
    except ValueError as error:
        raise BadCheckpoint(f"{folder / NUMBER} is damaged: {error}") from None


def data_of(rank: int) -> str:
    """Return the name that torch gives the file with the tensors of ``rank``."""
    return f"__{rank}_0.distcp"


def check_format(path: Path) -> None:
    """Verify that this release can read the format of the checkpoint at ``path``. Raises BadCheckpoint."""
    file = files_of(path) / NUMBER
    if file.exists() and (why := refusal_of_json(file.read_bytes(), FORMAT)):
        raise BadCheckpoint(f"{file}: {why}")


def sums_of(rank: int) -> str:
    """Return the name of the file that holds the checksums of the files that ``rank`` has written."""
    return f"sums-{rank:05d}.json"


def checksum(file: Path) -> str:
    """Return the BLAKE2b checksum of a file's content, in hexadecimal. Raises OSError."""
    with file.open("rb") as content:
        return hashlib.file_digest(content, lambda: hashlib.blake2b(digest_size=16)).hexdigest()


def checksum_of(content: bytes) -> str:
    """Return the ``checksum`` of a file that has ``content``."""
    return hashlib.blake2b(content, digest_size=16).hexdigest()


def manifest(path: Path) -> Manifest:
    """Read the manifest of the checkpoint at ``path``. Raises BadCheckpoint."""
    check_format(path)
    try:
        return msgspec.json.decode((path / RECORDED).read_bytes(), type=Manifest)
    except (OSError, msgspec.MsgspecError) as error:
        raise BadCheckpoint(f"{path / RECORDED} cannot be read: {error}") from None
