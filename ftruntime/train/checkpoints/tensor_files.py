"""Writes and reads a checkpoint's tensor data files, avoiding intermediate copies.

The files are those of torch.distributed.checkpoint: one item after another, each as ``torch.save`` writes it.
The index entry of an item also has a checksum for each of its blocks, and the place of its elements. A rank
can therefore read and verify just the rows that it needs. ``dcp.load`` ignores these additions.
"""

import io
import itertools
import math
import pickle
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import torch
import xxhash
from torch import Tensor
from torch.distributed.checkpoint import SavePlan, SavePlanner, StorageWriter
from torch.distributed.checkpoint.filesystem import CURRENT_DCP_VERSION
from torch.distributed.checkpoint.metadata import Metadata, MetadataIndex, StorageMeta
from torch.distributed.checkpoint.planner import WriteItem
from torch.distributed.checkpoint.storage import WriteResult
from torch.futures import Future
from torch.serialization import get_crc32_options, set_crc32_options

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.checkpoints.catalogue import (
    FAST,
    METADATA,
    READ_BYTES,
    THREADS,
    checksum_of,
    data_of,
    durable,
    read_into,
    write_stream,
)
from ftruntime.checkpoints.object_path import Write, as_object
from ftruntime.checkpoints.request_counts import MAX_STREAMS, RANGE_BYTES, RANGES, STREAM_BYTES
from ftruntime.driver.checksums import HASHED_BYTES
from ftruntime.system.threads import thread_pool
from ftruntime.train.model.boxes import Box
from ftruntime.train.torch_internals import StorageInfo

BLOCK_BYTES: Final = 64 << 10
SUM_BYTES: Final = 8
CACHED_BYTES: Final = 512 << 10  # stay in a core's cache from the file's hash to those of the blocks
GAP_BYTES: Final = 1 << 20  # between two pieces; reading it is cheaper than another request
FileTask = Callable[[], list[WriteResult]]


class Blocks(NamedTuple):
    """Holds the block checksums and data offset that are added to torch's metadata for one checkpoint item.
    It is stored as a plain tuple, so that loading the metadata does not need this package.

    sums:      the checksums of the item's blocks, one after another
    elements:  the offset in the item at which the tensor's elements lie in order; 0 if that is not known
    is_last:   whether the file ends with the item
    """

    sums: bytes
    elements: int
    dtype: torch.dtype
    is_last: bool


class _HashedItem:
    """The stream into which one item is saved. It passes the bytes on to ``write``, and hashes them."""

    def __init__(self, write: Write, whole_file: xxhash.xxh3_128, tensor: Tensor | None) -> None:
        self._write = write
        self._whole_file = whole_file
        self._tensor = tensor
        self._block = xxhash.xxh3_64()
        self._sums: list[bytes] = []
        self._error: Exception | None = None
        self.length = 0
        self.elements = 0

    def write(self, content: Any) -> None:
        view = memoryview(content).cast("B")
        try:
            if self._error is None:
                self._write(view)
        except Exception as error:  # torch would replace it by an error about its archive
            self._error = error
        if self._are_elements(view):
            self.elements = self.length
        size = CACHED_BYTES
        while view:
            piece, view = view[:size], view[size:]
            began_s = time.monotonic()
            self._whole_file.update(piece)  # xxhash releases the GIL only for more than a block
            # Beside pure Python, getting the GIL back takes a whole interval, which would slow the save.
            size = HASHED_BYTES if time.monotonic() - began_s >= sys.getswitchinterval() else CACHED_BYTES
            self._hash_blocks(piece)

    def _hash_blocks(self, view: memoryview) -> None:
        while view:
            part = view[: BLOCK_BYTES - self.length % BLOCK_BYTES]
            self._block.update(part)
            self.length += len(part)
            view = view[len(part) :]
            if self.length % BLOCK_BYTES == 0:
                self._sums.append(self._block.digest())
                self._block.reset()

    def _are_elements(self, view: memoryview) -> bool:
        """Whether ``view``, which ``torch.save`` is writing, is the tensor's data. Addresses are compared
        because sizes are not enough: the pickle before a small tensor can be just as long."""
        tensor = self._tensor
        if tensor is None or not view or len(view) != tensor.nbytes or not tensor.is_contiguous():
            return False
        return np.frombuffer(view, np.uint8).ctypes.data == tensor.data_ptr()

    def flush(self) -> None:
        """Do nothing. torch requires this method, and the file is flushed when it is complete."""

    def sums(self) -> bytes:
        """Return the concatenated checksums of the written blocks, or raise the error of a failed write."""
        if self._error is not None:
            raise self._error
        return b"".join(self._sums) + (self._block.digest() if self.length % BLOCK_BYTES else b"")


class TensorWriter(StorageWriter):
    """Writes the files of the rank at ``position`` into ``folder``, on a disk or in an object store. ``sums``
    collects each file's checksum. The coordinator rank also writes the metadata file ``index``.

    ``tied`` maps further keys of a tensor to its first. The index lists the same bytes under all of them.
    ``on_advance`` is called, on any thread, whenever an item or a file has been written."""

    def __init__(
        self, folder: Path, position: int, index: str = METADATA, tied: Mapping[str, str] | None = None
    ) -> None:
        self._tied = dict(tied or {})
        self._folder = folder
        self._position = position
        self._index = index
        self.sums: dict[str, str] = {}
        self.on_advance: Callable[[], object] = bool

    def prepare_local_plan(self, plan: SavePlan) -> SavePlan:
        items = [item for item in plan.items if item.index.fqn not in self._tied]
        return replace(plan, items=items, storage_data=self._tied)

    def prepare_global_plan(self, plans: list[SavePlan]) -> list[SavePlan]:
        self._tied = {key: first for plan in plans for key, first in plan.storage_data.items()}
        return plans

    def write_data(self, plan: SavePlan, planner: SavePlanner) -> Future[list[WriteResult]]:
        """Write the items of ``plan`` into this rank's files."""

        def run(task: FileTask) -> list[WriteResult]:
            with _without_crc():
                results = task()
            self.on_advance()
            return results

        tasks = self._files(plan.items, planner)
        is_large = sum(map(_size_bytes, plan.items)) >= STREAM_BYTES
        with thread_pool(MAX_STREAMS, "ft-write") as threads:
            files = list(threads.map(run, tasks) if is_large else map(run, tasks))
        written: Future[list[WriteResult]] = Future()
        written.set_result(list(itertools.chain(*files)))
        return written

    def _files(self, items: list[WriteItem], planner: SavePlanner) -> list[FileTask]:
        streams = enumerate(in_streams(items))
        return [partial(self._write_file, data_of(self._position, at), some, planner) for at, some in streams]

    def _write_file(self, name: str, items: list[WriteItem], planner: SavePlanner) -> list[WriteResult]:
        return write_stream(self._folder / name, partial(self._save, name, items, planner))

    def _resolve(self, item: WriteItem, planner: SavePlanner) -> Any:
        return planner.resolve_data(item)

    def _save(
        self, name: str, items: list[WriteItem], planner: SavePlanner, write: Write
    ) -> list[WriteResult]:
        whole_file = xxhash.xxh3_128()
        results = []
        offset = 0
        for item in items:
            data = self._resolve(item, planner)
            if isinstance(data, Tensor):
                data = data.detach().cpu()
                if data.untyped_storage().nbytes() != data.nbytes:  # torch saves the whole storage
                    data = data.clone()
                stream: Any = _HashedItem(write, whole_file, data)
                torch.save(data, stream)
            else:
                stream = _HashedItem(write, whole_file, None)
                stream.write(data.getbuffer())
            entry: Any = StorageInfo(name, offset, stream.length)
            dtype = getattr(data, "dtype", torch.uint8)
            entry.blocks = tuple(Blocks(stream.sums(), stream.elements, dtype, item is items[-1]))
            results.append(WriteResult(item.index, stream.length, entry))
            offset += stream.length
            self.on_advance()
        self.sums[name] = FAST + whole_file.hexdigest()
        return results

    def finish(self, metadata: Metadata, results: list[list[WriteResult]]) -> None:
        """Write the index, with all keys of tied tensors."""
        metadata.storage_data = {result.index: result.storage_data for result in itertools.chain(*results)}
        entries: dict[str, Any] = metadata.state_dict_metadata
        for key, first in self._tied.items():
            if first in entries and key not in entries:  # another pipeline stage may store it under that key
                entries[key] = entries[first]
                for at, chunk in enumerate(entries[first].chunks):
                    stored = metadata.storage_data[MetadataIndex(first, chunk.offsets)]
                    metadata.storage_data[MetadataIndex(key, chunk.offsets, at)] = stored
        metadata.storage_meta = StorageMeta(checkpoint_id=str(self._folder))
        metadata.version = CURRENT_DCP_VERSION
        self.add(self._index, pickle.dumps(metadata))

    def add(self, name: str, content: bytes) -> None:
        """Write one more file of this rank. Raises OSError."""
        durable(self._folder / name, content)
        self.sums[name] = checksum_of(content)
        self.on_advance()

    # The rest of torch's interface has nothing to do.

    def reset(self, checkpoint_id: Any = None) -> None: ...

    def set_up_storage_writer(self, is_coordinator: bool, *args: Any, **kwargs: Any) -> None: ...

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: Any) -> bool:
        return True


def in_streams(items: Iterable[WriteItem]) -> list[list[WriteItem]]:
    """Deal ``items`` to files that are written in parallel. They are sorted by size, so that other ranks can
    read the small, replicated ones with one request."""
    items = sorted(items, key=_size_bytes)
    count = min(MAX_STREAMS, 1 + sum(map(_size_bytes, items)) // STREAM_BYTES)
    return [items[number::count] for number in range(count)]


def _size_bytes(item: WriteItem) -> int:
    data = item.tensor_data
    return 0 if data is None else math.prod(data.chunk.sizes) * data.properties.dtype.itemsize


class Piece(NamedTuple):
    """One byte range to read from a checkpoint file, and the tensor into which it is loaded.

    start, end:  the byte range, which lies within one item
    entry:       that item's entry in the index
    elements:    the file offset of ``stored``; 0 if the range is a whole item that ``torch.load`` must unpack
    stored:      the region of the tensor that the range holds
    wanted:      the part of ``stored`` that is copied into ``target``
    """

    start: int
    end: int
    entry: Any
    elements: int
    stored: Box
    wanted: Box
    target: Tensor


def pieces_of(entry: Any, stored: Box, wanted: Box, target: Tensor) -> Iterator[Piece]:
    """Yield the byte ranges to read in order to load the region ``wanted`` of a tensor into ``target``. The
    item ``entry`` holds the region ``stored``. Of a large item, only blocks with wanted rows are read."""
    blocks = blocks_of(entry)
    if blocks is None or not blocks.elements or entry.length <= BLOCK_BYTES or not stored.shape:
        at = entry.offset + blocks.elements if blocks is not None and blocks.elements else 0
        yield Piece(entry.offset, entry.offset + entry.length, entry, at, stored, wanted, target)
        return
    row_bytes = math.prod(stored.shape[1:]) * blocks.dtype.itemsize
    count = max(1, READ_BYTES // row_bytes)
    for first in range(wanted.starts[0], wanted.ends[0], count):
        rows = Box((first, *stored.starts[1:]), (min(first + count, wanted.ends[0]), *stored.ends[1:]))
        at = blocks.elements + (first - stored.starts[0]) * row_bytes
        start = at - at % BLOCK_BYTES
        end = min(math.ceil((at + rows.shape[0] * row_bytes) / BLOCK_BYTES) * BLOCK_BYTES, entry.length)
        part = wanted.overlap(rows)
        places = (entry.offset + start, entry.offset + end, entry, entry.offset + at)
        yield Piece(*places, rows, part, target[part.within(wanted)])


def read_pieces(folder: Path, pieces: Iterable[Piece]) -> None:
    """Read ``pieces`` from the files in ``folder``, in sorted ranges and in parallel, and fill their
    targets. Raises OSError and BadCheckpoint, after which the targets may hold damaged bytes."""
    ranges: list[list[Piece]] = []
    pieces = sorted(pieces, key=lambda piece: (piece.entry.relative_path, piece.start, piece.end))
    most, gap = READ_BYTES, 0
    if as_object(folder) is not None:  # it limits the requests of all ranks together
        most += min(RANGE_BYTES, sum(piece.end - piece.start for piece in pieces) // RANGES)
        gap = GAP_BYTES
    for piece in pieces:
        if ranges and _continues(ranges[-1], piece, most, gap):
            ranges[-1].append(piece)
        else:
            ranges.append([piece])
    own = threading.local()

    def read(pieces: Sequence[Piece]) -> None:
        size = pieces[-1].end - pieces[0].start + 1
        if len(getattr(own, "buffer", b"")) < size:  # each thread keeps its own, because new pages are slow
            own.buffer = np.empty(max(size, READ_BYTES + 2 * BLOCK_BYTES), np.uint8).data
        _read_range(own.buffer, folder, pieces)

    with thread_pool(THREADS, "ft-read") as threads:
        list(threads.map(read, ranges))


def _continues(pieces: Sequence[Piece], piece: Piece, most_bytes: int, gap_bytes: int) -> bool:
    last = pieces[-1]
    adjoins = piece.start - gap_bytes <= last.end <= piece.end
    is_in_file = last.entry.relative_path == piece.entry.relative_path
    is_new = last.start < piece.start  # two keys of a tied tensor have the same bytes
    return adjoins and is_new and is_in_file and piece.end - pieces[0].start <= most_bytes


def _read_range(buffer: memoryview, folder: Path, pieces: Sequence[Piece]) -> None:
    """Read adjacent ``pieces`` of a file with one request, verify them, and fill their target tensors. Bytes
    that cannot be read directly into a target are staged in ``buffer``."""
    first, last = pieces[0], pieces[-1]
    file = folder / first.entry.relative_path
    blocks = blocks_of(last.entry)
    ends_file = blocks is not None and blocks.is_last and last.end == last.entry.offset + last.entry.length
    size = last.end - first.start
    middles = [_middle(piece) for piece in pieces]
    parts = []
    at = 0
    for start, middle in filter(None, middles):
        parts += [buffer[at : start - first.start], middle]
        at = start - first.start + len(middle)
    parts.append(buffer[at : size + 1 if ends_file else size])  # one more byte shows a file that has grown
    if read_into(parts, file, first.start) != size:
        raise BadCheckpoint(f"{file} is damaged: it does not have the length that was written")
    for piece, found in zip(pieces, middles, strict=True):
        content = buffer[piece.start - first.start : piece.end - first.start]
        if not (_unpack(piece, content) if found is None else _complete(piece, content, *found)):
            raise BadCheckpoint(f"{file} is damaged: its checksum does not fit")


def _middle(piece: Piece) -> tuple[int, memoryview] | None:
    """Find the part of ``piece`` that can be read directly into its target tensor, which saves a copy.

    That part consists of whole checksum blocks. Returns its offset in the file and the target's memory for
    it. Returns None if there is no whole block, or if the file and the target lay the elements out
    differently.
    """
    blocks = blocks_of(piece.entry)
    if blocks is None or not piece.elements or piece.wanted != piece.stored:
        return None
    before = (piece.entry.offset - piece.elements) % BLOCK_BYTES
    size = (piece.target.nbytes - before) // BLOCK_BYTES * BLOCK_BYTES
    if size <= 0 or piece.target.dtype != blocks.dtype or not piece.target.is_contiguous():
        return None
    return piece.elements + before, _memory_of(piece.target)[before : before + size]


def _memory_of(tensor: Tensor) -> memoryview:
    return tensor.detach().view(-1).view(torch.uint8).numpy().data


def _complete(piece: Piece, content: memoryview, start: int, middle: memoryview) -> bool:
    """Finish loading ``piece``, whose ``middle`` was read directly into the target tensor, by copying the
    bytes before and after it from ``content``. Return whether all checksums of ``piece`` match."""
    head = content[: start - piece.start]
    tail = content[len(head) + len(middle) :]
    target = _memory_of(piece.target)
    before = start - piece.elements
    after = before + len(middle)
    target[:before] = head[len(head) - before :]
    target[after:] = tail[: len(target) - after]
    return _fits(piece.entry, piece.start, head, middle, tail)


def _unpack(piece: Piece, content: memoryview) -> bool:
    """Copy ``content`` into the target tensor of ``piece`` if the checksums match; return whether they do."""
    if not _fits(piece.entry, piece.start, content):
        return False
    if (blocks := blocks_of(piece.entry)) is not None and piece.elements:
        offset = piece.elements - piece.start
        flat = torch.frombuffer(content, dtype=blocks.dtype, count=piece.stored.numel, offset=offset)
        found = flat.view(piece.stored.shape)
    else:
        found = torch.load(io.BytesIO(content), map_location="cpu", weights_only=True)
    piece.target.copy_(found[piece.wanted.within(piece.stored)])
    return True


def _fits(entry: Any, start: int, *parts: memoryview) -> bool:
    """Whether the block-aligned ``parts``, at ``start`` in the file, match the checksums of ``entry``."""
    if (blocks := blocks_of(entry)) is None:
        return True  # in older formats the whole file has been verified
    views = (part[at : at + BLOCK_BYTES] for part in parts for at in range(0, len(part), BLOCK_BYTES))
    found = b"".join(map(xxhash.xxh3_64_digest, views))
    first = (start - entry.offset) // BLOCK_BYTES
    return blocks.sums.startswith(found, first * SUM_BYTES)


def read_object(folder: Path, entry: Any) -> Any:
    """Return the item ``entry`` that is no tensor. Raises OSError and BadCheckpoint."""
    file, content = folder / entry.relative_path, memoryview(bytearray(entry.length))
    read_into([content], file, entry.offset)
    if not _fits(entry, entry.offset, content):
        raise BadCheckpoint(f"{file} is damaged: its checksum does not fit")
    return torch.load(io.BytesIO(content), weights_only=True)


def is_stored_as(tensor: Tensor, entry: Any) -> bool:
    """Whether saving ``tensor`` gives the bytes whose checksums the index has in ``entry``."""
    stream: Any = _HashedItem(lambda content: None, xxhash.xxh3_128(), None)
    with _without_crc():
        torch.save(tensor if tensor.untyped_storage().nbytes() == tensor.nbytes else tensor.clone(), stream)
    return (blocks := blocks_of(entry)) is not None and blocks.sums == stream.sums()


@contextmanager
def _without_crc() -> Iterator[None]:
    has_crc = get_crc32_options()
    set_crc32_options(False)  # for this thread only. It is slow, and torch.load does not verify it
    try:
        yield
    finally:
        set_crc32_options(has_crc)


def blocks_of(entry: Any) -> Blocks | None:
    """Return the block checksums by which ``entry`` can be verified on its own, or None before format 6."""
    stored = getattr(entry, "blocks", None)
    return None if stored is None else Blocks(*stored)
