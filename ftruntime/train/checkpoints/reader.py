"""Reads tensors from a checkpoint of torch.distributed.checkpoint, and verifies each file before its use."""

from __future__ import annotations

import contextlib
import pickle
import warnings
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec
from torch import Tensor
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.filesystem import FileSystemReader
from torch.distributed.checkpoint.metadata import Metadata
from torch.distributed.checkpoint.state_dict_loader import load

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.checkpoints.catalogue import (
    LAYOUT,
    METADATA,
    NUMBER,
    check_format,
    checksum,
    checksum_of,
    files_of,
    format_of,
    sums_of,
)
from ftruntime.checkpoints.object_path import OPTIONS, is_url
from ftruntime.train.state.state_tensor import PER_RANK
from ftruntime.train.torch_internals import FsspecFileSystem

from .shard_search import ShardSearch, Stage

EXTRA = "fthsdp.extras."  # prefix of the keys that hold the plain values of each rank
# Reading or training without a process group is intended here.
warnings.filterwarnings("ignore", "torch.distributed is (disabled|unavailable|uninit)", UserWarning)


class CheckpointReader(FileSystemReader):
    """Reads the checkpoint at ``path``, which ``ranks`` ranks have written. Its methods raise BadCheckpoint.

    It holds one stored index at a time, and needs no other rank.
    """

    def __init__(self, path: Path) -> None:
        self.name = str(path)
        self._verified: set[str] = set()
        self._sums: tuple[int, dict[str, str]] = (-1, {})
        self._last: tuple[str, Metadata] = ("", Metadata({}))
        self._selected = Metadata({})
        with _reading(path):
            self._folder = files_of(path)
            check_format(self._folder)
            if NUMBER in self._sums_by(0):  # the first release wrote none
                self._content(NUMBER, 0)
            self._format = format_of(self._folder)
        super().__init__(str(self._folder))
        if is_url(path):
            self.fs = FsspecFileSystem()  # type: ignore[assignment]
            self.path = self.fs.init_path(str(self._folder), **OPTIONS)
        self.ranks = self._format.indexes or sum(
            key.startswith(EXTRA) for key in self.index(0).state_dict_metadata
        )

    def index(self, rank: int) -> Metadata:
        """Return the index that lists what ``rank`` has written. It is verified first, because it is a
        pickle."""
        name, writer = (self._format.index_of(rank), rank) if self._format.indexes else (METADATA, 0)
        if self._last[0] != name:
            self._last = (name, pickle.loads(self._content(name, writer)))
        return self._last[1]

    def indexes(self, ranks: Iterable[int]) -> Iterator[Metadata]:
        """Yield the indexes that list what ``ranks`` have written, each once."""
        return map(self.index, ranks if self._format.indexes else [0])

    def fill(self, tensors: Mapping[str, Tensor], near: int) -> None:
        """Fill the flat ``tensors`` wholly. The search for their shards begins at the stored rank ``near``,
        which must have those that belong to a single rank."""
        search = ShardSearch(tensors)
        search.take(self.index(near), near)
        if self._format.indexes and not any(map(is_of_one_rank, search.missing)):
            read = {near}
            for rank in self._likely(search, near):
                if rank not in read and 0 <= rank < self.ranks:
                    read.add(rank)
                    search.take(self.index(rank), rank)
        for key in sorted(tensors, key=is_of_one_rank, reverse=True):
            if key not in search.found.state_dict_metadata:
                raise BadCheckpoint(f"{self.name}: it has no tensor {key}")
            if parts := search.missing.get(key):
                raise BadCheckpoint(f"{self.name}: it lacks a part of {key}, at {list(parts[0].starts)}")
        self._selected = search.found
        try:
            load(dict(tensors), storage_reader=self, no_dist=True)
        except CheckpointException as error:
            raise BadCheckpoint(f"{self.path}: {first_line(error)}") from None

    def _likely(self, search: ShardSearch, near: int) -> Iterator[int]:
        """Yield ranks while ``search`` misses something: those that the layout names, and then all, the
        nearest first."""
        if search.missing and self._format.has_layout:
            yield from search.holders(msgspec.json.decode(self._content(LAYOUT, 0), type=list[Stage]))
        for distance in range(1, self.ranks):
            for rank in (near + distance, near - distance):
                if not search.missing:
                    return
                yield rank

    def _sums_by(self, rank: int) -> dict[str, str]:
        if self._sums[0] != rank:
            file = self._folder / sums_of(rank)
            with _reading(file):
                content = file.read_bytes()
            try:
                self._sums = (rank, msgspec.json.decode(content, type=dict[str, str]))
            except ValueError as error:
                raise BadCheckpoint(f"{file} is damaged: {error}") from None
        return self._sums[1]

    def _compare(self, name: str, writer: int, found: str) -> None:
        if self._sums_by(writer).get(name) != found:
            raise BadCheckpoint(f"{self._folder / name} is damaged: its checksum does not fit")

    def _content(self, name: str, writer: int) -> bytes:
        with _reading(self._folder / name):
            content = (self._folder / name).read_bytes()
        self._compare(name, writer, checksum_of(content))
        return content

    def read_metadata(self, *args: Any, **kwargs: Any) -> Metadata:
        return self._selected

    def read_data(self, plan: Any, planner: Any) -> Any:
        """Verify and read the files that ``plan`` needs. The name of each file contains the rank that wrote
        it."""
        names = {self.storage_data[item.storage_index].relative_path for item in plan.items}
        for name in sorted(names - self._verified):
            with _reading(self._folder / name):
                self._compare(name, int(name.split("_")[2]), checksum(self._folder / name))
            self._verified.add(name)
        return super().read_data(plan, planner)


def is_of_one_rank(key: str) -> bool:
    """Return whether the flat ``key`` names something that a rank stores under its own position."""
    return key.startswith((f"{PER_RANK}.", EXTRA))


@contextlib.contextmanager
def _reading(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise BadCheckpoint(f"{error.filename or path} cannot be read: {error.strerror or error}") from None


def first_line(error: CheckpointException) -> str:
    """Return the first line of the error of the lowest rank that failed."""
    rank, (cause, _) = min(error.failures.items())
    line = next(iter(str(cause).splitlines()), "") or type(cause).__name__
    return f"rank {rank}: {line}" if rank else line
