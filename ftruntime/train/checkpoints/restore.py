"""Restores a rank's state from a checkpoint of any number of ranks and any layout.

Each rank reads what it needs itself. Checks that cover all *stored* ranks, those that wrote the checkpoint,
are divided among the present ranks: each takes a range of stored ranks, its *share*.
"""

import contextlib
from collections.abc import Collection, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.checkpoint.metadata import Metadata, TensorStorageMetadata

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.driver.checksums import range_check
from ftruntime.driver.compute_memory import host_copy
from ftruntime.observe import say
from ftruntime.protocol.errors import ConfigError
from ftruntime.system.memory import Bytes
from ftruntime.train.membership.failure_report import MisfitError
from ftruntime.train.model.bucket_groups import WRAPPERS, local
from ftruntime.train.model.replica_collectives import distinct, first_given, largest
from ftruntime.train.state._unread_moments import UnreadMoments
from ftruntime.train.state.objects import same
from ftruntime.train.state.plain_values import unpack
from ftruntime.train.state.state_tensor import NOT_PERSISTENT, PER_RANK, Part
from ftruntime.train.state.trainee import TorchTrainee
from ftruntime.train.state.training_state import used_bytes

from ._edits import Edits
from .indexes import joined
from .reader import EXTRA, CheckpointReader, OtherState
from .shard_search import has_shards
from .state_dicts import Names, keys_of

OTHERS = "`others`"  # what messages call the plain values
Paths = Collection[tuple[str, ...]]  # of tensors of the state


class Loaded(NamedTuple):
    """A checkpoint, and the checksum of this rank's state in it if a new run could link its files."""

    path: Path
    checksum: bytes


def load_state(
    trainee: TorchTrainee,
    path: Path,
    position: int,
    ranks: int,
    all_buffers: bool,
    other_mesh: bool = False,
    held: Paths | None = None,
    defers: bool = False,
    edits: Edits | None = None,
) -> Loaded:
    """Load the checkpoint at ``path`` into ``trainee``, which has not trained yet (design 3.9).

    Non-persistent buffers are loaded only if ``all_buffers`` is set and the sharding is unchanged. Set
    ``other_mesh`` if the checkpoint was written with a different device mesh. The caller must say so, because
    a checkpoint with one index for all ranks does not show the change.

    Tensors in ``held`` are not read if the trainee has them already, so the files cannot be linked. If it
    ``defers``, the optimizer's tensors are read only when the script uses them, and nothing may train, save
    or serve the state. With ``edits``, the checkpoint may have other objects and trained parameters.

    All ranks must call it. Raises BadCheckpoint.
    """
    names = Names(trainee)
    state = _room_for(trainee)
    with _failing_together():
        reader = CheckpointReader(path)
        near, last = _share(reader, position, ranks)
        keys = edits.stored_keys(reader, range(near, max(last, near + 1))) if edits else []
    values: Bytes | None = None
    is_edited = False
    if edits is not None:
        edits.share_keys(keys)
    with _failing_together():
        if edits is not None:
            stored, objects = _read_values(reader, near)
            values = edits.fitted(reader, near, stored, objects)
            is_edited = values is not stored or edits.has_other_keys
        is_cut_anew = other_mesh and reader.ranks == ranks
        if reader.ranks == ranks and not other_mesh:
            own = _by_key(names, state, position, NOT_PERSISTENT, edits)
            is_cut_anew = not has_shards(reader.index(position), {key: own[key].tensor for key in own})
    is_cut_anew = bool(largest(is_cut_anew))
    skip = "" if all_buffers and not is_cut_anew else NOT_PERSISTENT
    unread = trainee.content.optimizer.deferrable() if defers and reader.is_original else set()
    with _failing_together():
        if is_cut_anew:
            # A tensor that is not a DTensor may be a shard, and nothing says where it belongs now (!).
            _refuse_differences(reader, position, ranks, ("model.", "optimizer."))
        is_intact = _fill(reader, names, state, position, ranks, skip, held or (), unread, edits, values)
    left = unread | edits.new_paths if edits else unread
    loaded = [skip not in one[:-1] and one not in left for one in _paths_of_views(trainee)]
    _load_views(trainee, trainee.state(), state, [*loaded, True])
    if edits is not None:
        edits.follow_weights()
    if unread:
        read = partial(_load_deferred, trainee, reader, names, near, unread)
        trainee.content.optimizer.unread = UnreadMoments(unread, read)
    trainee.installed()
    if is_intact and reader.ranks == ranks and not (is_cut_anew or is_edited) and held is None and not defers:
        with contextlib.suppress(BadCheckpoint):  # it need not have the buffers that were skipped
            if not all(loaded):
                skipped = (part for part in names.parts(state) if skip in part.path[:-1])
                reader.fill({".".join(keys_of(part, position)): part.tensor for part in skipped}, position)
            return Loaded(path, range_check(state))
    return Loaded(path, b"")


def all_paths(trainee: TorchTrainee) -> Paths:
    return set(_paths_of_views(trainee))


def _paths_of_views(trainee: TorchTrainee) -> list[tuple[str, ...]]:
    return [part.path for part in trainee.content.stored if local(part.tensor).numel()]


def _load_views(trainee: TorchTrainee, views: list[Any], state: Bytes, chosen: list[bool]) -> None:
    at = 0
    for view, is_chosen in zip(views, chosen, strict=True):
        if is_chosen:
            trainee.place.load([view], state[at : at + len(view)])
        at += len(view)


def _load_deferred(
    trainee: TorchTrainee, reader: CheckpointReader, names: Names, near: int, paths: Paths
) -> None:
    # In a pause, ``trainee.state()`` is a copy, which holds the pool's block.
    views = trainee.content.views()
    state = np.empty(sum(map(len, views)), np.uint8)
    parts = (part for part in names.parts(state) if part.path in paths)
    reader.fill({".".join(keys_of(part, near)): part.tensor for part in parts}, near)
    _load_views(trainee, views, state, [*(path in paths for path in _paths_of_views(trainee)), False])
    if (copied := trainee.place.mark()) is not None:
        copied.synchronize()  # the script may use another stream


def refuse_other_model(trainee: TorchTrainee, path: Path, remedy: str, is_part: bool = False) -> None:
    """Raise ConfigError, with the name of a tensor, if the checkpoint at ``path`` is of another model.
    If the script's model ``is_part`` of the checkpoint's, it need not have all of its tensors.

    All ranks of the replica must call it. Raises BadCheckpoint if an index of the checkpoint cannot be read.
    """
    entries = trainee.model.state_dict().items()
    own = {WRAPPERS.sub("", name): list(value.shape) for name, value in entries if torch.is_tensor(value)}
    shapes = _of_all_ranks({name: own[name] for name in own if name not in trainee.content.stand_ins})
    position, ranks = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
    with _failing_together():
        seen = stored_shapes(path, position, ranks)
    stored = _of_all_ranks(seen)
    for name in sorted(shapes.keys() | stored.keys()):
        if shapes.get(name) != stored.get(name) and (
            name in shapes or not (is_part or "._extra_state." in name)
        ):
            then, now = (found.get(name, "absent") for found in (stored, shapes))
            raise MisfitError(f"the model cannot change, and {name} was {then} and is {now}: {remedy}")


def stored_shapes(path: Path, position: int, ranks: int) -> dict[str, list[int]]:
    """Return the shapes of the model tensors in the checkpoint at ``path``, by name. The checkpoint's indexes
    are divided among ``ranks`` callers, and this call reads only part ``position``. Raises BadCheckpoint."""
    reader = CheckpointReader(path)
    first, last = _share(reader, position, ranks)
    return {
        key.removeprefix("model."): list(entry.size)
        for index in reader.indexes(range(first, max(last, first + 1)))
        for key, entry in index.state_dict_metadata.items()
        if key.startswith("model.") and isinstance(entry, TensorStorageMetadata)
    }


def _of_all_ranks(own: dict[str, list[int]]) -> dict[str, list[int]]:
    return {name: shape for held in distinct(own) for name, shape in held.value.items()}


def _share(reader: CheckpointReader, position: int, ranks: int) -> tuple[int, int]:
    """Split the checkpoint's ranks into ``ranks`` ranges; return the start and end of range ``position``."""
    return position * reader.ranks // ranks, (position + 1) * reader.ranks // ranks


@contextlib.contextmanager
def _failing_together() -> Iterator[None]:
    """Raise BadCheckpoint at all ranks if the block raises it or ConfigError at any."""
    reason, is_bad = "", False
    try:
        yield
    except (BadCheckpoint, ConfigError) as error:
        reason, is_bad = str(error), not isinstance(error, OtherState | ConfigError)
    if (first := first_given(reason)) is not None:
        bad = first_given(reason if is_bad else "")
        raise OtherState(first.value) if bad is None else BadCheckpoint(bad.value)


def load_tensors(trainee: TorchTrainee, path: Path, position: int, ranks: int) -> None:
    """Load the tensors of the checkpoint at ``path`` into ``trainee``. Learning rates and other non-tensor
    state are left unchanged. Raises BadCheckpoint."""
    values = trainee.content.values
    state = read_state(Names(trainee), path, _room_for(trainee), position, ranks, held=all_paths(trainee))
    state[-len(values) :] = values
    trainee.place.load(trainee.state(), state)
    trainee.installed()


def copy_of(trainee: TorchTrainee) -> Bytes:
    """Return a copy of the state of ``trainee`` as one block of host memory."""
    return host_copy(trainee.place, trainee.state())


def _room_for(trainee: TorchTrainee) -> Bytes:
    """Return host memory in which a state is verified before it replaces that of ``trainee``. The driver
    later keeps the same block for its snapshots."""
    return trainee.place.pool.take(sum(map(len, trainee.state())))


def read_state(names: Names, path: Path, state: Bytes, position: int, ranks: int, held: Paths = ()) -> Bytes:
    """Fill ``state``, the state of rank ``position`` of ``ranks``, from checkpoint ``path``, and return it.

    If another number of ranks wrote the checkpoint, the state is valid only if this call succeeds at all
    ranks. Tensors in ``held`` are taken from the trainee if it has the stored ones. Raises BadCheckpoint.
    """
    _fill(CheckpointReader(path, is_listed=True), names, state, position, ranks, "", held)
    return state


def whole_index(path: Path) -> Metadata:
    """Return the index of all ranks' files in the checkpoint at ``path``. Raises BadCheckpoint."""
    reader = CheckpointReader(path)
    return joined(reader.indexes(range(reader.ranks)))


def _fill(
    reader: CheckpointReader,
    names: Names,
    state: Bytes,
    position: int,
    ranks: int,
    skip: str,
    held: Paths = (),
    unread: Paths = (),
    edits: Edits | None = None,
    values: Bytes | None = None,
) -> bool:
    """Fill ``state`` except under the key ``skip``, with the plain ``values`` if they are given. Return False
    if the script's frozen weights have had to replace a damaged file."""
    near, _ = _share(reader, position, ranks)
    parts = {
        key: part for key, part in _by_key(names, state, near, skip, edits).items() if part.path not in unread
    }
    tensors = {key: part.tensor for key, part in parts.items()}
    if values is None:
        tensors[f"{EXTRA}{near}"] = _buffer(reader, near, f"{EXTRA}{near}")
        values = tensors[f"{EXTRA}{near}"].numpy()
    if present := {key: part.path for key, part in parts.items() if part.path in held}:
        names.copy_present(state, set(present.values()))
    is_intact = True
    try:
        reader.fill(tensors, near, held=present)
    except OtherState:
        raise
    except BadCheckpoint as damage:  # all checkpoints share the files of frozen weights
        if not names.copy_frozen(state):
            raise
        reader.fill(tensors, near, held=tensors)
        say(f"{damage}; the script's frozen weights have the stored checksums, and are used instead")
        is_intact = False
    if reader.ranks != ranks:
        kinds = ("model.", "optimizer.", "state.", OTHERS, *([] if skip else [f"{NOT_PERSISTENT}."]))
        _refuse_differences(reader, position, ranks, kinds)
    values = values[: used_bytes(values)]
    if len(values) > names.values_bytes:
        raise OtherState(f"{reader.name}: its plain values need values_bytes={len(values)} or more")
    room = state[-names.values_bytes :]
    room[: len(values)] = values
    room[len(values) :] = 0
    return is_intact


def _read_values(reader: CheckpointReader, rank: int) -> tuple[Bytes, list[str] | None]:
    """Return the plain values of ``rank``, and the names of its objects, which are stored since format 7."""
    key = f"{EXTRA}{rank}"
    reader.fill({key: (content := _buffer(reader, rank, key))}, rank)
    values, names = np.split(content.numpy(), [used_bytes(content.numpy())])
    return values, unpack(names.tobytes()) if len(names) else None


def _by_key(names: Names, state: Bytes, position: int, skip: str, edits: Edits | None) -> dict[str, Part]:
    """Return the tensors in ``state`` by the flat keys under which rank ``position`` has stored them."""
    parts = (part for part in names.parts(state) if skip not in part.path[:-1])
    return {
        ".".join(keys_of(part, position)): part for part in (edits.stored_parts(parts) if edits else parts)
    }


def _buffer(reader: CheckpointReader, rank: int, key: str) -> Tensor:
    """Allocate a tensor for what ``rank`` has stored under ``key``."""
    entry = reader.index(rank).state_dict_metadata.get(key)
    if not isinstance(entry, TensorStorageMetadata):
        raise BadCheckpoint(f"{reader.name}: it has no tensor {key}, so no Trainer has written it")
    return torch.empty(entry.size, dtype=entry.properties.dtype)


def _refuse_differences(reader: CheckpointReader, position: int, ranks: int, kinds: tuple[str, ...]) -> None:
    """Raise BadCheckpoint if the ranks that wrote the checkpoint have different values of a per-rank tensor,
    because such values cannot be loaded into another layout.

    Only tensors whose names begin with one of ``kinds`` are compared. Each caller checks one range of the
    writing ranks. The ranges overlap, so together the callers compare all of those ranks.
    """
    first, last = _share(reader, position, ranks)
    compared = range(first, min(last + 1, reader.ranks))
    if len(compared) < 2:
        return
    expected = _own_tensors(reader, first, kinds)
    for rank in compared[1:]:
        found = _own_tensors(reader, rank, kinds)
        for name in sorted(expected.keys() | found.keys(), reverse=True):
            if name not in expected or name not in found or not same(expected[name], found[name]):
                fate = "another layout: go on with the same"
                if ranks != reader.ranks:
                    fate = f"{ranks}: go on with {reader.ranks} ranks for each replica"
                raise OtherState(
                    f"{reader.name}: its {reader.ranks} ranks have {name.split('.', 1)[-1]} of their own, "
                    f"which cannot be dealt to {fate}"
                )


def _own_tensors(reader: CheckpointReader, rank: int, kinds: tuple[str, ...]) -> dict[str, Tensor]:
    """Read what ``rank`` has stored for itself under names that begin with one of ``kinds``."""
    prefix = f"{PER_RANK}.{rank}."
    stored = reader.index(rank).state_dict_metadata
    keys = {key.removeprefix(prefix): key for key in stored if key.startswith(prefix)}
    keys[OTHERS] = f"{EXTRA}{rank}"
    found = {name: _buffer(reader, rank, key) for name, key in keys.items() if name.startswith(kinds)}
    if found:
        reader.fill({keys[name]: tensor for name, tensor in found.items()}, rank)
    return found
