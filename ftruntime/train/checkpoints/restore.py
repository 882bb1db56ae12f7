"""Reads checkpoints of torch.distributed.checkpoint, verifies their checksums, and reshards them to the
present number of ranks."""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.filesystem import FileSystemReader
from torch.distributed.checkpoint.metadata import Metadata, TensorStorageMetadata
from torch.distributed.checkpoint.state_dict_loader import load

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.checkpoints.catalogue import (
    METADATA,
    NUMBER,
    check_format,
    checksum,
    files_of,
    index_of,
    indexes_in,
    sums_of,
)
from ftruntime.checkpoints.object_path import OPTIONS, is_url
from ftruntime.memory import Bytes
from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model.bucket_groups import WRAPPERS
from ftruntime.train.model.replica_collectives import distinct, first_given
from ftruntime.train.state.objects import same
from ftruntime.train.state.state_tensor import NOT_PERSISTENT, PER_RANK
from ftruntime.train.state.trainee import TorchTrainee
from ftruntime.train.torch_internals import FsspecFileSystem

from .indexes import joined
from .state_dicts import Names, nested

EXTRA = "fthsdp.extras."  # prefix of the keys that hold the plain values of each rank
# Reading or training without a process group is intended here.
warnings.filterwarnings("ignore", "torch.distributed is (disabled|unavailable|uninit)", UserWarning)


def load_state(trainee: TorchTrainee, path: Path, position: int, ranks: int, all_buffers: bool) -> None:
    """Make the checkpoint at ``path`` the state of ``trainee``, which has not trained yet (design 3.9).

    Without ``all_buffers``, buffers that are not persistent stay as the script has made them. All ranks of
    the replica must call it. Raises BadCheckpoint.
    """
    skip = "" if all_buffers else NOT_PERSISTENT
    names = Names(trainee)
    with _failing_together():
        state = read_state(names, path, copy_of(trainee), position, ranks, skip)
    trainee.place.load(trainee.state(), state)
    trainee.installed()


def refuse_other_model(trainee: TorchTrainee, path: Path, remedy: str) -> None:
    """Raise ConfigError, with the name of a tensor, if the checkpoint at ``path`` is of another model.

    All ranks of the replica must call it. Raises BadCheckpoint if the checkpoint's index cannot be read.
    """
    entries = trainee.model.state_dict().items()
    own = {WRAPPERS.sub("", name): list(value.shape) for name, value in entries if torch.is_tensor(value)}
    shapes = {name: shape for held in distinct(own) for name, shape in held.value.items()}
    with _failing_together():
        metadata = whole_index(path)
    stored = {
        key.removeprefix("model."): list(entry.size)
        for key, entry in metadata.state_dict_metadata.items()
        if key.startswith("model.") and isinstance(entry, TensorStorageMetadata)
    }
    for name in sorted(shapes.keys() | stored.keys()):
        if shapes.get(name) != stored.get(name) and (name in shapes or not name.count("._extra_state.")):
            then, now = (found.get(name, "absent") for found in (stored, shapes))
            raise ConfigError(f"the model cannot change, and {name} was {then} and is {now}: {remedy}")


@contextlib.contextmanager
def _failing_together() -> Iterator[None]:
    """Raise BadCheckpoint at all ranks of the replica if the block raises it at any."""
    reason = ""
    try:
        yield
    except BadCheckpoint as error:
        reason = str(error)
    if (first := first_given(reason)) is not None:
        raise BadCheckpoint(first.value)


def load_tensors(trainee: TorchTrainee, path: Path, position: int, ranks: int) -> None:
    """Load the tensors of the checkpoint at ``path`` into ``trainee``. Learning rates and other plain values
    keep their present values. Raises BadCheckpoint."""
    values = trainee.content.values
    size = sum(len(view) for view in trainee.state())
    state = read_state(Names(trainee), path, np.zeros(size, np.uint8), position, ranks)
    state[-len(values) :] = values
    trainee.place.load(trainee.state(), state)
    trainee.installed()


def copy_of(trainee: TorchTrainee) -> Bytes:
    """Return a copy of the state of ``trainee`` as one block of host memory."""
    return np.concatenate([trainee.place.fetch(view) for view in trainee.state()])


def read_state(names: Names, path: Path, state: Bytes, position: int, ranks: int, skip: str = "") -> Bytes:
    """Fill ``state``, the state of rank ``position`` of ``ranks``, from the checkpoint at ``path``, and
    return it.

    The checkpoint may have been written by any number of ranks. Tensors under the key ``skip`` are left as
    they are. Raises BadCheckpoint.
    """
    reader = _VerifyingReader(path, position, ranks)
    extras = _value_buffers(reader.read_metadata(), position, ranks)
    (first, values), *others = extras.items()
    parts = [part for part in names.parts(state) if skip not in part.path[:-1]]
    _load({**nested(parts, int(first)), "fthsdp": {"extras": extras}}, reader)
    own = [part for part in parts if part.path[0] == PER_RANK]
    for other, other_values in others:
        copies = [part._replace(tensor=torch.empty_like(part.tensor)) for part in own]
        if copies:
            _load(nested(copies, int(other)), reader)
        differ = [a.name for a, b in zip(own, copies, strict=True) if not same(a.tensor, b.tensor)]
        if differ or not torch.equal(values, other_values):
            raise BadCheckpoint(
                f"{path}: its {len(extras)} ranks have {differ[0] if differ else '`others`'} of their own, "
                f"which cannot be dealt to {ranks}: go on with {len(extras)} ranks for each replica"
            )
    if len(values) > names.values_bytes:
        raise BadCheckpoint(f"{path}: its plain values need values_bytes={len(values)} or more")
    room = state[-names.values_bytes :]
    room[: len(values)] = values.numpy()
    room[len(values) :] = 0
    return state


def whole_index(path: Path) -> Metadata:
    """Return the index of all ranks' files in the checkpoint at ``path``. Raises BadCheckpoint."""
    return _VerifyingReader(path).read_metadata()


def _load(content: dict[str, Any], reader: FileSystemReader) -> None:
    try:
        load(content, storage_reader=reader, no_dist=True)
    except CheckpointException as error:
        raise BadCheckpoint(f"{reader.path}: {first_line(error)}") from None


class _VerifyingReader(FileSystemReader):
    """A checkpoint reader that verifies the checksum of each file before it reads the file.

    If the checkpoint has an index for each of ``ranks`` ranks, only that of ``position`` is read.
    """

    def __init__(self, folder: Path, position: int = 0, ranks: int = 0) -> None:
        self._position = position
        self._ranks = ranks
        self._index: Metadata | None = None
        try:
            self._folder = files_of(folder)
        except OSError as error:
            raise BadCheckpoint(f"{folder} cannot be read: {error.strerror or error}") from None
        super().__init__(str(self._folder))
        if is_url(folder):
            self.fs = FsspecFileSystem()  # type: ignore[assignment]
            self.path = self.fs.init_path(str(self._folder), **OPTIONS)

    def _verify(self, name: str, rank: int, optional: bool = False) -> None:
        file = self._folder / name
        try:
            sums = msgspec.json.decode((self._folder / sums_of(rank)).read_bytes(), type=dict[str, str])
            intact = (optional and name not in sums) or sums.get(name) == checksum(file)
        except OSError as error:
            raise BadCheckpoint(
                f"{error.filename or file} cannot be read: {error.strerror or error}"
            ) from None
        except ValueError as error:
            raise BadCheckpoint(f"{self._folder / sums_of(rank)} is damaged: {error}") from None
        if not intact:
            raise BadCheckpoint(f"{file} is damaged: its checksum does not fit")

    def read_metadata(self, *args: Any, **kwargs: Any) -> Metadata:
        """Return the index, which is read only once."""
        if self._index is None:
            check_format(self._folder)
            self._verify(NUMBER, 0, optional=True)  # the first release wrote none
            count = indexes_in(self._folder)
            if not count:
                self._index = self._read_index(None)
            elif count == self._ranks:
                self._index = self._read_index(self._position)
            else:
                self._index = joined(map(self._read_index, range(count)))
        return self._index

    def _read_index(self, rank: int | None) -> Metadata:
        """Verify an index and then read it. The order matters, because it is a pickle."""
        self._verify(METADATA if rank is None else index_of(rank), rank or 0)
        return super().read_metadata(rank=rank)

    def read_data(self, plan: Any, planner: Any) -> Any:
        """Verify and read the files that ``plan`` needs. The name of each file contains the rank that wrote
        it."""
        for name in {self.storage_data[item.storage_index].relative_path for item in plan.items}:
            self._verify(name, int(name.split("_")[2]))
        return super().read_data(plan, planner)


def _value_buffers(metadata: Metadata, position: int, ranks: int) -> dict[str, torch.Tensor]:
    """Allocate buffers for the checkpoint's plain values, by the rank that wrote them.

    If the number of ranks is unchanged, only this rank's values are needed. Otherwise those of all ranks are.
    """
    found = {
        key.removeprefix(EXTRA): torch.zeros(kept.size, dtype=torch.uint8)
        for key, kept in metadata.state_dict_metadata.items()
        if key.startswith(EXTRA) and isinstance(kept, TensorStorageMetadata)
    }
    return {str(position): found[str(position)]} if len(found) == ranks else found


def first_line(error: CheckpointException) -> str:
    """Return the first line of the error of the lowest rank that failed."""
    rank, (cause, _) = min(error.failures.items())
    line = next(iter(str(cause).splitlines()), "") or type(cause).__name__
    return f"rank {rank}: {line}" if rank else line
