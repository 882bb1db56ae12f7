"""Reads tensors from a checkpoint of torch.distributed.checkpoint, and verifies each byte before its use."""

import contextlib
import io
import pickle
import re
import warnings
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec
from torch import Tensor
from torch.distributed.checkpoint.metadata import Metadata, TensorProperties

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.checkpoints.catalogue import (
    FORMAT,
    LAYOUT,
    METADATA,
    NUMBER,
    Format,
    check_format,
    checksum,
    checksum_of,
    files_of,
    format_of,
    read_sums,
)
from ftruntime.system.formats import refusal_of_json
from ftruntime.train.model.tensor_memory import local
from ftruntime.train.state.state_tensor import PER_RANK

from .shard_search import ShardSearch, Stage
from .tensor_files import blocks_of, is_stored_as, pieces_of, read_object, read_pieces

EXTRA = "fthsdp.extras."  # prefix of the keys that hold the plain values of each rank
GROUP_KEY = re.compile(r"optimizer\.(param_groups\w*)\.(\d+)\.(params|lr)")
# Saving or training without a process group is intended here.
warnings.filterwarnings("ignore", "torch.distributed is (disabled|unavailable|uninit)", UserWarning)


class _CommonProperties(TensorProperties):
    """Reads the five fields that all supported versions of torch store. 2.16 adds a sixth, the strides, which
    older ones refuse and no restore needs."""

    def __setstate__(self, state: Any) -> None:
        super().__setstate__(state[:5])  # type: ignore[no-untyped-call]
        # An index may be stored again, and torch's tools must not need fthsdp to read it.
        self.__class__ = TensorProperties  # type: ignore[assignment]


class _IndexUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        return _CommonProperties if found is TensorProperties else found


class OtherState(BadCheckpoint):
    """Raised for a checkpoint whose verified content does not fit the script. It is not damaged."""


class CheckpointReader:
    """Reads the checkpoint at ``path``, which ``ranks`` ranks have written. Its methods raise BadCheckpoint.

    It keeps one metadata file in memory at a time, and needs no other rank. If the head lists the checkpoint
    (``is_listed``), it also verifies that the files were written under this checkpoint's name.
    """

    def __init__(self, path: Path, is_listed: bool = False) -> None:
        self.name = str(path)
        self._verified: set[str] = set()
        self._last: tuple[str, Metadata] = ("", Metadata({}))
        with _reading(path):
            self._folder = files_of(path)
            try:  # all ranks read these files, so each is read once, and no missing one is asked for
                self._first = read_sums(self._folder, 0)
                is_numbered = NUMBER in self._first.files  # the first release wrote none
                number = self._content(NUMBER, 0) if is_numbered else b""
            except OSError, BadCheckpoint:
                check_format(self._folder)  # a newer format may have other checksums
                raise
            if not is_numbered:
                check_format(self._folder)
                self._format = format_of(self._folder)
            elif why := refusal_of_json(number, FORMAT):
                raise BadCheckpoint(f"{self._folder / NUMBER}: {why}")
            else:
                self._format = msgspec.json.decode(number, type=Format)
        # No checkpoint from before format 6 counts as one.
        self.is_original = self._first.checkpoint == f"{path.parent.name}/{path.name}"
        written_as = self._first.checkpoint.partition("/")[2]
        if is_listed and written_as not in ("", path.name):
            raise BadCheckpoint(f"{path} holds the files of checkpoint {written_as}")
        self.ranks = self._format.indexes or sum(
            key.startswith(EXTRA) for key in self.index(0).state_dict_metadata
        )

    def index(self, rank: int) -> Metadata:
        """Return the index that lists what ``rank`` has written. It is verified first, because it is a
        pickle."""
        name, writer = (self._format.index_of(rank), rank) if self._format.indexes else (METADATA, 0)
        if self._last[0] != name:
            self._last = (name, _IndexUnpickler(io.BytesIO(self._content(name, writer))).load())
        return self._last[1]

    def indexes(self, ranks: Iterable[int]) -> Iterator[Metadata]:
        """Yield the indexes that list what ``ranks`` have written, each once."""
        return map(self.index, ranks if self._format.indexes else [0])

    def fill(self, tensors: Mapping[str, Tensor], near: int, held: Collection[str] = ()) -> None:
        """Load ``tensors`` in place from the checkpoint, by their flattened keys. The search for shards
        begins in the metadata that rank ``near`` wrote. Per-rank tensors are looked for only there.
        Of the keys ``held``, a shard that has the stored checksums already is not read."""
        search = ShardSearch(tensors)
        search.take(self.index(near), near)
        if self._format.indexes and not any(map(is_of_one_rank, search.missing)):
            read = {near}
            for rank in self._likely(search, near):
                if rank not in read and 0 <= rank < self.ranks:
                    read.add(rank)
                    search.take(self.index(rank), rank)
        for key in sorted(tensors, key=is_of_one_rank, reverse=True):
            if key not in search.found:
                raise OtherState(f"{self.name}: it has no tensor {key}")
            if parts := search.missing.get(key):
                raise BadCheckpoint(f"{self.name}: it lacks a part of {key}, at {list(parts[0].starts)}")
            if (stored := search.found[key].size) != tensors[key].shape:
                raise OtherState(f"{self.name}: its {key} is {list(stored)}, not {list(tensors[key].shape)}")
        own = {local(tensors[key]).data_ptr() for key in held}
        pieces = [
            piece
            for entry, stored, wanted, target in search.overlaps()
            if not (target.data_ptr() in own and stored == wanted and is_stored_as(target, entry))
            for piece in pieces_of(entry, stored, wanted, target)
        ]
        with _reading(self._folder):
            self._verify_files(piece.entry for piece in pieces)
            read_pieces(self._folder, pieces)

    def parameter_groups(self, near: int) -> list[list[list[str]]]:
        """Return each group's parameter names, for each pipeline stage in the index of rank ``near``."""
        stages: dict[str, dict[int, list[str]]] = {}
        with _reading(self._folder):
            for place, entry in self.index(near).storage_data.items():
                if named := GROUP_KEY.fullmatch(place.fqn):
                    names = stages.setdefault(named[1], {}).setdefault(int(named[2]), [])  # it may have none
                    if named[3] == "params":
                        self._verify_files([entry])
                        names += read_object(self._folder, entry)
        return [[groups.get(at, []) for at in range(max(groups) + 1)] for groups in stages.values()]

    def _verify_files(self, entries: Iterable[Any]) -> None:
        whole = {entry.relative_path for entry in entries if blocks_of(entry) is None}
        for name in sorted(whole - self._verified):  # its name contains the rank that wrote it
            expected = self._expected(name, int(name.split("_")[2]))
            self._compare(name, expected, checksum(self._folder / name, expected))
            self._verified.add(name)

    def _likely(self, search: ShardSearch, near: int) -> Iterator[int]:
        """Yield the ranks whose checkpoint metadata to search next for missing shards: first those that
        should hold them according to the saved sharding, then all others by distance from ``near``."""
        if search.missing and self._format.has_layout:
            yield from search.holders(msgspec.json.decode(self._content(LAYOUT, 0), type=list[Stage]))
        for distance in range(1, self.ranks):
            for rank in (near + distance, near - distance):
                if not search.missing:
                    return
                yield rank

    def _expected(self, name: str, writer: int) -> str:
        sums = read_sums(self._folder, writer, self._first) if writer else self._first
        return sums.files.get(name, "")

    def _compare(self, name: str, expected: str, found: str) -> None:
        if expected != found:
            raise BadCheckpoint(f"{self._folder / name} is damaged: its checksum does not fit")

    def _content(self, name: str, writer: int) -> bytes:
        with _reading(self._folder / name):
            expected = self._expected(name, writer)
            content = (self._folder / name).read_bytes()
        self._compare(name, expected, checksum_of(content, expected))
        return content


def is_of_one_rank(key: str) -> bool:
    """Return whether the flat ``key`` names something that a rank stores under its own position."""
    return key.startswith((f"{PER_RANK}.", EXTRA))


@contextlib.contextmanager
def _reading(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise BadCheckpoint(f"{error.filename or path} cannot be read: {error.strerror or error}") from None
