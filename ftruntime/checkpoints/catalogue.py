"""The layout of the checkpoint folder, and the functions that write, find and verify checkpoints.

A checkpoint is *valid* if it has the marker file that its writer adds last, its *seal*, and has neither been
withdrawn nor cut off by a rollback (``is_valid``). It is deleted when it is obsolete (``rotation.py``).

    checkpoints/JOB/step-40-1f2e3d4c/            written under another name, and renamed when complete
                                     sums-RANK.json  the checkpoint's name, and checksums of a rank's files
                                     format.json     the number of the format; the first release wrote none
                                     recorded.json   the seal
                                     withdrawn       added if the checkpoint is given up
                    step-50-9a8b7c6d-milestone/  never deleted
                    step-53-5e6f7a8b-candidate/  saved after an error
                    rollback-ROUND-to-STEP       an empty file for each fork (``protocol/timeline.py``)
                    initial/                     the state with which the job began
                    settings-DIGEST.json, skips.json   see ``runs.py``

``JOB`` is the beginning of the job's lineage root, which covers its id, so no two jobs share a folder.

An object store cannot rename a folder. There a replica uploads the files to ``step-40-1f2e3d4c.by-WRITER/``,
where they stay. One small object, ``step-40-1f2e3d4c/files.json``, then names that upload, and so makes the
checkpoint appear whole or not at all. A draft on a file system is published in the same way if it cannot be
renamed, as on a mounted bucket.
"""

import contextlib
import errno
import fnmatch
import hashlib
import io
import itertools
import math
import os
import re
import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
import xxhash

from ftruntime.protocol.head import MILESTONE, Fork
from ftruntime.protocol.ids import Lineage, Round, Step
from ftruntime.protocol.ledger import SampleRange
from ftruntime.protocol.timeline import is_cut_off
from ftruntime.system.files import flush
from ftruntime.system.formats import checked_json, refusal
from ftruntime.system.threads import thread_pool

from .object_path import Write, as_object

RECORDED = "recorded.json"
# The seal in a draft. Scripts wait for step-*/recorded.json, which must not match before it is published (!).
PREPARED = "prepared.json"
SEAL_FORMAT = 3  # 1 ends with the ledger, and has no checksum; 2 lacks the round and the timeline
WITHDRAWN = "withdrawn"
SUSPECT = "suspect"  # in a candidate (``control/candidates.py``)
METADATA = ".metadata"
PART = ".part-"  # in the name of a folder that is being written
UPLOAD = ".by-"  # in the name of an upload to an object store
POINTER = "files.json"
POINTER_FORMAT = 1
RESERVED_S = 30.0  # for the creator of an empty file to fill it
SHARD = b"FTSHARD"  # begins a raw state; the number of the format follows, as a digit
SHARD_FORMAT = 1
NUMBER = "format.json"
LAYOUT = "layout.json"
# Version of the names and parts in a checkpoint. 2 adds the optional keys "state", "buffers" and "rank".
# 3 adds the optimizers' own numbers to the plain values.
# 4 has an index for each rank, and may lack the one for all.
# 5 adds the layout to 4, and renames the ranks' indexes. Under torch's names, ``dcp.load`` takes one of them
# if that for all is missing, and then loads only a part of each tensor without an error (!).
# 6 has either kind of index, with a checksum for each block of a tensor, and ``Sums`` that name a checkpoint.
# 7 appends the names of the objects to each rank's plain values.
FORMAT = 7
FAST = "xxh3:"  # begins a checksum since format 6; earlier ones are BLAKE2b
HASHED_BYTES = 4 << 30  # a larger checkpoint is chosen by its files' names; its readers compare the checksums
READ_BYTES = 8 << 20  # read at once: S3 is slower with less, and each thread needs a buffer of this size
THREADS = 8  # that read or delete at once
NAME = re.compile(r"step-(?P<step>\d+)-(?P<lineage>[0-9a-f]{1,8})(?P<kind>-milestone|-skipping|-candidate)?")
_OWN_FILE = re.compile(
    r"((recorded|prepared|files|format|layout|sums-\d+)\.json|withdrawn|(__\d+|index-\d+)?\.metadata"
    r"|__\d+_\d+\.distcp|suspect|rank-\d+\.shard|offer-[0-9a-f]{16})(\.tmp|\.\w+\.new)?"
)
_FORK = re.compile(r"rollback-(\d+)-to-(\d+)")
_NOT_ENTERED = re.compile(r"step-\d+-|initial($|\.)|starts$")
_CHECKSUM_KEY = b',"checksum":"'


class BadCheckpoint(ValueError):
    """A checkpoint that cannot be used. The message names the file and what is wrong with it."""


class Seal(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of ``recorded.json``, which is written last and marks a checkpoint as valid. It holds
    everything that a job reads to resume, either directly or as a checksum.

    name:      the name under which the checkpoint was written. It distinguishes the original from a copy
    job:       the id of the job that wrote it
    files:     the hash of rank 0's checksum file. All ranks' checksum files must name the same checkpoint
    settings:  the description of its run (``runs.Run``), if there is one
    skips:     the samples that the job had been told to skip
    round, timeline:  see ``Written``
    """

    step: Step
    lineage: Lineage
    ledger: tuple[int, ...]
    name: str = ""
    job: str = ""
    files: str = ""
    settings: str = ""
    skips: tuple[SampleRange, ...] = ()
    format: int = 1
    round: Round = 0
    timeline: Round = 0


class Sums(msgspec.Struct, frozen=True):
    """The checksums of the ``files`` that one rank has written for ``checkpoint``, which is JOB/NAME."""

    checkpoint: str
    files: dict[str, str]


class Pointer(msgspec.Struct, frozen=True):
    """Names the ``folder`` that holds a checkpoint's files, because it could not be renamed."""

    folder: str
    format: int = POINTER_FORMAT


class Format(msgspec.Struct, frozen=True):
    """Holds a checkpoint's format version. ``indexes`` counts its per-rank index files, if it has any."""

    format: int = FORMAT
    indexes: int = 0

    @property
    def has_layout(self) -> bool:
        return self.format >= 5

    def index_of(self, rank: int) -> str:
        """Return the name of the index that lists only what ``rank`` has written."""
        return f"index-{rank:05d}{METADATA}" if self.has_layout else f"__{rank}{METADATA}"


def folder_of(checkpoints: Path, root: Lineage) -> Path:
    """Return the job's subfolder of ``checkpoints``, named after ``root``, its initial state's lineage."""
    return checkpoints / root[:12]


def durable(path: Path, *parts: Any) -> None:
    """Write ``parts`` to ``path`` atomically and durably. Raises OSError.

    The temporary name is random: replicas in containers with equal process ids may write the same file at
    once (!).
    """
    if (remote := as_object(path)) is not None:
        remote.write_bytes(b"".join(parts))
        return
    if not path.parent.is_dir():  # every rank writes here, and a file server takes a lock for each mkdir
        path.parent.mkdir(parents=True, exist_ok=True)
    fresh = path.with_name(f"{path.name}.{secrets.token_hex(8)}.new")
    try:
        with fresh.open("wb") as file:
            for part in parts:
                file.write(part)
            file.flush()
            os.fsync(file.fileno())
        os.replace(fresh, path)
    except BaseException:
        fresh.unlink(missing_ok=True)
        raise
    flush(path.parent)


def create_once(path: Path, content: bytes) -> None:
    """Write ``content`` to ``path`` unless that exists. Of several writers the first wins. Until then
    a reader may find an empty file. Raises OSError."""
    with contextlib.suppress(FileExistsError):
        if (remote := as_object(path)) is not None:
            remote.write_bytes(content, exclusive=True)
            return
        offer = path.with_name(f"offer-{secrets.token_hex(8)}")
        durable(offer, content)
        try:
            os.link(offer, path)
        except OSError:  # it exists, or the file system has no hard links, as with SMB
            if _reserves(path):
                os.replace(offer, path)
        finally:
            offer.unlink(missing_ok=True)


def _reserves(path: Path) -> bool:
    """Create ``path`` as an empty file and return True, or wait until its creator has filled it. If that
    does not happen, the creator has died, and this process takes its place."""
    with contextlib.suppress(FileExistsError):
        path.touch(exist_ok=False)
        return True
    until = time.monotonic() + RESERVED_S
    while not path.read_bytes():
        if time.monotonic() > until:
            return True
        time.sleep(0.05)
    return False


def write_stream[T](path: Path, produce: Callable[[Write], T]) -> T:
    """Create the file ``path``, and call ``produce`` with a function that writes to it. Return the result of
    ``produce`` once the file is durable. A retried upload calls ``produce`` again. Raises OSError."""
    if (remote := as_object(path)) is not None:
        return remote.upload(produce)
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        result = produce(file.write)
        file.flush()
        os.fsync(file.fileno())
    return result


def read_into(buffers: Sequence[memoryview], path: Path, start: int) -> int:
    """Read the file ``path`` from offset ``start`` into ``buffers``, filling one after another. Return the
    number of bytes read, which is less than the buffers hold if the file ends first. Raises OSError."""
    if (remote := as_object(path)) is not None:
        content = io.BytesIO(remote.read_range(start, start + sum(map(len, buffers))))
        return sum(map(content.readinto, buffers))
    with path.open("rb") as file:
        file.seek(start)
        return sum(map(file.readinto, buffers))


def with_checksum(value: object) -> bytes:
    """Encode ``value`` as a JSON object, and add a last key with the checksum of the preceding bytes."""
    content = msgspec.json.encode(value)[:-1]
    return content + _CHECKSUM_KEY + checksum_of(content).encode() + b'"}'


def checked(content: bytes, needed: bool = False) -> bytes:
    """Verify the checksum that ``with_checksum`` added to the JSON ``content``, and return the JSON without
    it.

    Raises ValueError if the checksum is wrong or missing. Only content of format 1 is accepted without a
    checksum, and only if ``needed`` is false.
    """
    body, key, rest = content.rstrip().rpartition(_CHECKSUM_KEY)
    if key and rest == checksum_of(body).encode() + b'"}':
        return body + b"}"
    if key or needed or msgspec.json.decode(content, type=dict[str, Any]).get("format", 1) != 1:
        raise ValueError("its checksum does not fit")
    return content


def draft_of(final: Path, writer: str) -> Path:
    """Return the folder into which ``writer`` writes the files that are to become checkpoint ``final``."""
    return final.with_name(f"{final.name}{PART if as_object(final) is None else UPLOAD}{writer}")


def is_published(final: Path) -> bool:
    """Whether some replica has written all of the checkpoint ``final``. Raises OSError, BadCheckpoint."""
    if as_object(final) is None:
        # The folder may have been made for a pointer that was never stored.
        return final.exists() and (_has_files(final) or files_of(final) != final)
    # Some servers show the prefix of an object that was never stored.
    return files_of(final) != final or (final / METADATA).exists()


def _has_files(folder: Path) -> bool:
    return any((folder / name).exists() for name in (sums_of(0), METADATA, "rank-00000.shard"))


def is_pointed_to(draft: Path) -> bool:
    """Whether ``draft`` holds the files of a published checkpoint. Raises OSError."""
    try:
        return files_of(draft.with_name(draft.name.partition(".")[0])) == draft
    except BadCheckpoint:  # an operator may restore the pointer
        return True


def publish(draft: Path, final: Path) -> None:
    """Publish the complete ``draft`` as checkpoint ``final``, or delete it if another replica was first.

    Raises OSError. The draft may be published despite the error, so do not delete it then (!).
    """
    if as_object(final) is not None:
        _point_to(draft, final)
        return
    flush(draft)
    try:
        os.rename(draft, final)
    except OSError as error:
        is_taken = error.errno in (errno.ENOTEMPTY, errno.EEXIST)
        if _has_files(final) and (is_taken or not damage(final, HASHED_BYTES)):
            delete(draft)
        elif not is_taken and _is_half_moved(final):
            for file in sorted(draft.iterdir(), key=lambda file: file.name == PREPARED):
                os.replace(file, final / file.name)
            flush(final)
            remove_if_empty(draft)
        elif _has_files(draft):
            _point_to(draft, final)
        else:  # rotation has deleted it
            raise
    flush(final.parent)


def _is_half_moved(final: Path) -> bool:
    """Whether a mounted bucket, which renames a folder file by file, has stopped halfway."""
    moved = (file.name for file in final.glob("*") if _OWN_FILE.fullmatch(file.name))
    return not holds(final, POINTER) and any(not name.startswith("offer-") for name in moved)


def _point_to(draft: Path, final: Path) -> None:
    create_once(final / POINTER, msgspec.json.encode(Pointer(draft.name)))
    if files_of(final) not in (draft, final):
        delete(draft)


def delete(path: Path) -> None:
    """Delete the checkpoint at ``path``. Files that a job does not write are kept, along with their folder.

    The marker that makes it valid is deleted first, so that a half-deleted checkpoint is never used. The file
    that identifies its job is deleted last. Another replica may be deleting it too. Raises OSError.
    """
    with contextlib.suppress(FileNotFoundError):
        names = {file.name for file in path.iterdir()}
        own = set(filter(_OWN_FILE.fullmatch, names))
        for turn in ({PREPARED}, {RECORDED}, own - {PREPARED, RECORDED, sums_of(0)}, {sums_of(0)}):
            _unlink_all(path, sorted(turn & own))
        # A replica with an old head may have sealed it again. A later seal removes itself (``rotation.py``).
        if holds(path, RECORDED):
            (path / RECORDED).unlink(missing_ok=True)
        if own == names:
            remove_if_empty(path)


def remove_if_empty(folder: Path) -> None:
    try:
        folder.rmdir()
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTEMPTY):
            raise


def _unlink_all(folder: Path, names: list[str]) -> None:
    if (remote := as_object(folder)) is not None and len(names) > 1:
        names = remote.unlink_in_bulk(names)
    files = [folder / name for name in names]
    try:
        with thread_pool(THREADS, "ft-delete") as threads:
            list(threads.map(lambda file: file.unlink(missing_ok=True), files))
    except RuntimeError:  # an interpreter that is exiting starts no pool
        for file in files:
            file.unlink(missing_ok=True)


def files_of(path: Path) -> Path:
    """Return the folder that holds the files of the checkpoint at ``path``. Raises OSError, BadCheckpoint."""
    try:
        content = (path / POINTER).read_bytes()
    except FileNotFoundError, NotADirectoryError:
        return path
    if not (content or holds(path, RECORDED)):  # ``create_once`` has only reserved the name
        return path
    checked_json(content, POINTER_FORMAT, path / POINTER, BadCheckpoint)
    try:
        return path.with_name(msgspec.json.decode(content, type=Pointer).folder)
    except ValueError as error:
        raise BadCheckpoint(f"{path / POINTER} is damaged: {error}") from None


def recorded(path: Path, old_milestones: bool = True) -> list[Path]:
    """Return the valid checkpoints up to two levels below ``path``. Raises OSError.

    Those of one run lie on one history, so the newest is the one with the highest ``step_in``.

    Copied or renamed checkpoints count only if there are no originals. If ``path`` is itself a sealed
    checkpoint, the user has chosen it, and it is returned even if its job has given it up.

    old_milestones:  without these, each run has only its newest valid one. A long job has thousands, and each
                     costs several requests
    """
    if is_sealed(path):
        return [path]
    paths = [one for one in below(path, 2) if not _FORK.fullmatch(one.name)]
    sealed = [one for one in (paths if old_milestones else _without_old_milestones(paths)) if is_sealed(one)]
    originals = [one for one in sealed if is_original(one)]
    forks = {folder: forks_in(folder) for folder in dict.fromkeys(one.parent for one in sealed)}
    return [one for one in originals or sealed if not _is_given_up(one, forks[one.parent])]


def _without_old_milestones(paths: Sequence[Path]) -> list[Path]:
    def is_milestone(path: Path) -> bool:  # or its upload
        named = NAME.match(path.name)
        return named is not None and named["kind"] == MILESTONE

    newest: dict[Path, int] = {}
    for one in sorted(filter(is_milestone, paths), key=step_in, reverse=True):
        if one.parent not in newest and is_valid(one) and is_original(one):
            newest[one.parent] = step_in(one)
    return [one for one in paths if not is_milestone(one) or step_in(one) >= newest.get(one.parent, 0)]


def is_sealed(path: Path) -> bool:
    """Whether ``path`` has a seal. One that was published with it gets its final name here, also if its
    writer has died before that. Raises OSError."""
    if as_object(path) is None and NAME.fullmatch(path.name) and holds(path, PREPARED):
        with contextlib.suppress(OSError):  # another process was first, or this one may only read
            os.rename(path / PREPARED, path / RECORDED)
    return holds(path, RECORDED)


def is_valid(path: Path) -> bool:
    """Whether the job may continue from its checkpoint at ``path``. Raises OSError."""
    return is_sealed(path) and not _is_given_up(path, forks_in(path.parent))


def _is_given_up(path: Path, forks: Sequence[Fork]) -> bool:
    if (path / WITHDRAWN).exists():
        return True
    try:
        return bool(forks) and is_cut_off(step_in(path), read_seal(path).timeline, forks)
    except BadCheckpoint:  # it is reported if it is used, and must not be passed over in silence
        return False


def forks_in(folder: Path) -> list[Fork]:
    """Return the rollbacks of the run in ``folder``. Raises OSError."""
    named = (_FORK.fullmatch(file.name) for file in folder.glob("rollback-*"))
    return [Fork(int(one[1]), int(one[2])) for one in named if one]


def fork_file(folder: Path, fork: Fork) -> Path:
    return folder / f"rollback-{fork.round}-to-{fork.step}"


def is_original(path: Path) -> bool:
    """Return whether the checkpoint at ``path`` still has the folder and name under which it was written, and
    so is no copy. Raises OSError."""
    named = NAME.fullmatch(path.name)
    if named is None:
        return False
    with contextlib.suppress(FileNotFoundError, BadCheckpoint):  # raw states, or damage
        if written_as := read_sums(files_of(path), 0).checkpoint:
            return written_as == f"{path.parent.name}/{path.name}"
        return len(named["lineage"]) == 8  # before format 6, only the name tells
    return True


def below(folder: Path, levels: int) -> Iterator[Path]:
    """Yield the paths up to ``levels`` levels below ``folder``. Checkpoints are not entered, because they
    hold files for every rank, and neither is ``starts``, which has notes of every launch. Raises OSError."""
    for path in folder.glob("*"):
        yield path
        if levels > 1 and not _NOT_ENTERED.match(path.name) and not holds(path, RECORDED):
            yield from below(path, levels - 1)


def holds(folder: Path, name: str) -> bool:
    """Whether ``folder`` has a file ``name`` that this user may see. It avoids ``glob``, some versions of
    which would list the whole folder. Raises OSError."""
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


def step_in(checkpoint: Path) -> int:
    """Return the step in the name of ``checkpoint``, or 0 if it has none."""
    named = re.match(r"step-(\d+)", checkpoint.name)
    return int(named[1]) if named else 0


def is_restorable(path: Path) -> bool:
    """Whether the checkpoint has all its files, with matching checksums in the first ``HASHED_BYTES``. Frozen
    weights are left out, since a script may have them itself."""
    return not damage(path, HASHED_BYTES, frozen_too=False)


def damage(path: Path, hashed_bytes: float = math.inf, frozen_too: bool = True) -> str:
    """Read the checkpoint at ``path``, and return what is wrong with it, or "" if nothing is. Checksums are
    verified for at most ``hashed_bytes`` bytes. The remaining files only have to exist."""
    try:
        if (path / RECORDED).exists():
            read_seal(path)
        folder = files_of(path)
        sizes = sizes_in(folder)
        shards = sorted(fnmatch.filter(sizes, "rank-*.shard"))
        for shard in shards[: _fitting([sizes[name] for name in shards], hashed_bytes)]:
            read_shard(folder / shard)
        return "" if shards else _torch_damage(folder, sizes, hashed_bytes, frozen_too)
    except FileNotFoundError as error:
        return f"{error.filename or error} is missing"
    except (OSError, BadCheckpoint) as error:
        return str(error)


def _fitting(sizes: Sequence[int], budget: float) -> int:
    """Return how many of the first ``sizes`` fit into ``budget``."""
    return sum(total <= budget for total in itertools.accumulate(sizes))


def _torch_damage(folder: Path, sizes: dict[str, int], hashed_bytes: float, frozen_too: bool) -> str:
    """Return what is wrong with a checkpoint in torch's format, or "". Its metadata is a pickle, so it is
    searched for the names of files and never loaded."""
    stored = format_of(folder)
    of_ranks = [(sums_of(rank), stored.index_of(rank), data_of(rank)) for rank in range(stored.indexes)]
    for name in itertools.chain(*of_ranks):
        if name not in sizes:
            return f"{folder / name} is missing"
    if of_ranks:
        read = of_ranks[: max(1, _fitting([sizes[data] for _, _, data in of_ranks], hashed_bytes))]
        ranks = list(range(len(read)))
        named = {name for names in read for name in names[1:]}
    else:
        ranks = sorted(int(name[5:-5]) for name in sizes if re.fullmatch(r"sums-\d+\.json", name))
        found = re.findall(rb"__\d+_\d+\.distcp", (folder / METADATA).read_bytes())
        named = {METADATA, *(name.decode() for name in found), *fnmatch.filter(sizes, "*.distcp")}
    first = read_sums(folder, 0)
    sums = dict(first.files)
    for rank in ranks[1:]:
        sums |= read_sums(folder, rank, first).files
    for name in sorted(named - sums.keys()):
        return f"{folder / name} has no checksum: a file sums-*.json is missing"
    for name, expected in sums.items():
        if not frozen_too and re.fullmatch(r"__\d+_\d{6,}\.distcp", name):  # its number is a hash
            continue
        if name not in sizes:
            return f"{folder / name} is missing"
        hashed_bytes -= sizes[name]
        if hashed_bytes >= 0 and checksum(folder / name, expected) != expected:
            return f"{folder / name} is damaged: its checksum does not fit"
    return ""


def write_shard(path: Path, state: memoryview) -> None:
    """Write one rank's raw ``state`` to ``path``, after a format and checksum header. Raises OSError."""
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


def format_of(folder: Path) -> Format:
    """Return the format of the checkpoint whose files are in ``folder``. Raises OSError, BadCheckpoint."""
    try:
        return msgspec.json.decode((folder / NUMBER).read_bytes(), type=Format)
    except FileNotFoundError:  # the first release wrote none
        return Format(1)
    except ValueError as error:
        raise BadCheckpoint(f"{folder / NUMBER} is damaged: {error}") from None


def data_of(rank: int, number: int = 0) -> str:
    """Return the name of a file with tensors of ``rank``."""
    return f"__{rank}_{number}.distcp"


def check_format(path: Path) -> None:
    """Verify that this release can read the format of the checkpoint at ``path``. Raises BadCheckpoint."""
    file = files_of(path) / NUMBER
    if file.exists():
        checked_json(file.read_bytes(), FORMAT, file, BadCheckpoint)


def sums_of(rank: int) -> str:
    """Return the name of the file that holds the checksums of the files that ``rank`` has written."""
    return f"sums-{rank:05d}.json"


def read_sums(folder: Path, rank: int, first: Sums | None = None) -> Sums:
    """Read the file checksums that ``rank`` has stored in ``folder``. If another rank's checksums are given
    as ``first``, both must belong to the same checkpoint. Raises OSError and BadCheckpoint."""
    file = folder / sums_of(rank)
    content = file.read_bytes()
    try:
        if b'"files"' in content or _CHECKSUM_KEY in content:
            sums = msgspec.json.decode(checked(content, needed=True), type=Sums)
        else:  # before format 6
            sums = Sums("", msgspec.json.decode(content, type=dict[str, str]))
    except ValueError as error:
        raise BadCheckpoint(f"{file} is damaged: {error}") from None
    if first is not None and sums.checkpoint != first.checkpoint:
        raise BadCheckpoint(f"{file} is of checkpoint {sums.checkpoint}, not of {first.checkpoint}")
    return sums


def _hasher(like: str) -> tuple[str, Any]:
    return (FAST, xxhash.xxh3_128()) if like.startswith(FAST) else ("", hashlib.blake2b(digest_size=16))


def checksum(file: Path, like: str = FAST) -> str:
    """Return a file's checksum, computed by the same algorithm as the checksum ``like``. Raises OSError."""
    prefix, hasher = _hasher(like)
    size = file.stat().st_size
    buffer = memoryview(bytearray(min(size, READ_BYTES)))
    for start in range(0, size, READ_BYTES):
        hasher.update(buffer[: read_into([buffer[: size - start]], file, start)])
    return f"{prefix}{hasher.hexdigest()}"


def checksum_of(content: bytes, like: str = FAST) -> str:
    """Return the ``checksum`` of a file that has ``content``."""
    prefix, hasher = _hasher(like)
    hasher.update(content)
    return f"{prefix}{hasher.hexdigest()}"


def checksum_of_files(path: Path) -> str:
    """Return the hash of rank 0's checksum file, or "" without one. Raises OSError and BadCheckpoint."""
    try:
        return checksum_of((files_of(path) / sums_of(0)).read_bytes())
    except FileNotFoundError:  # raw states have their checksums in themselves
        return ""


def read_seal(path: Path) -> Seal:
    """Read and verify ``recorded.json``, which marks checkpoint ``path`` as valid. Raises BadCheckpoint."""
    file = path / RECORDED
    try:
        check_format(path)
        content = checked_json(file.read_bytes(), SEAL_FORMAT, file, BadCheckpoint)
        seal = msgspec.json.decode(checked(content), type=Seal)
        if seal.files and seal.files != checksum_of_files(path):
            raise BadCheckpoint(f"{files_of(path) / sums_of(0)} is damaged, or not that of {file}")
    except BadCheckpoint:
        raise
    except (OSError, ValueError) as error:
        raise BadCheckpoint(f"{file} cannot be read: {error}") from None
    return seal
