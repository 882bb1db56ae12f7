"""Copies and loads the weights from which a trial has computed its recorded step (``_repeated_step.py``).

Each rank has a file. It holds the state's lineage, a table with a ``_Place`` for each of the rank's views,
and the bytes of those views that no lower rank has too. So the ranks together keep one copy of the weights.
"""

from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from ftruntime.checkpoints.catalogue import BadCheckpoint, read_shard
from ftruntime.checkpoints.job_note import RecordedStep
from ftruntime.checkpoints.object_path import location
from ftruntime.driver.compute_memory import block_check
from ftruntime.system.memory import Bytes
from ftruntime.train.model.bucket_groups import local
from ftruntime.train.model.replica_collectives import distinct
from ftruntime.train.state.state_sample import stride_of
from ftruntime.train.state.trainee import TorchTrainee


class _Place(NamedTuple):
    """Where the bytes of a view lie in the file of ``rank``, counted from the end of the lineage."""

    rank: int
    start: int
    stop: int


NUMBER: Final = np.dtype("<i8")
ROW_BYTES: Final = len(_Place._fields) * NUMBER.itemsize
LEFT_OUT: Final = _Place(-1, 0, 0)  # a frozen weight, which every checkpoint has


def file_of(step: RecordedStep, position: int) -> Path:
    return location(step.folder) / f"rank-{position:05d}.shard"


def weight_views(trainee: TorchTrainee, with_frozen: bool) -> dict[int, Any]:
    """Return the memory of the state without the optimizer's tensors, by the index in ``trainee.state()``."""
    content = trainee.content
    paths = {part.path for part in content.optimizer.parts}
    if not with_frozen:
        paths |= content.frozen_paths
    parts = [part for part in content.parts if local(part.tensor).numel()]
    left_out = {index for index, part in enumerate(parts) if part.path in paths}
    return {index: view for index, view in enumerate(trainee.state()) if index not in left_out}


def copy_weights(trainee: TorchTrainee, lineage: str, position: int) -> Bytes:
    """Return the content of this rank's file for the present state. All ranks must call it."""
    views = weight_views(trainee, with_frozen=True)
    last_change = trainee.place.mark()
    contents: list[tuple[int, bytes] | None] = []
    for index, view in views.items():
        if _is_still_frozen(trainee, index, view):
            contents.append(None)
        else:
            contents.append((len(view), block_check(trainee.place, view, last_change)))
    places = _places(contents)
    own = {place: view for place, view in zip(places, views.values(), strict=True) if place.rank == position}

    prefix = lineage.encode()
    header = prefix + np.array(places, NUMBER).tobytes()
    data = np.empty(len(header) + sum(map(len, own.values())), np.uint8)
    data[: len(header)] = np.frombuffer(header, np.uint8)
    for place, view in own.items():
        trainee.place.save(view, data[len(prefix) :][place.start : place.stop], last_change)
    return data


def _is_still_frozen(trainee: TorchTrainee, index: int, view: Any) -> bool:
    """Tell a base model from a momentum teacher, which also has no gradient."""
    stored = trainee.frozen_weights.stored.get(index)
    if stored is None:
        return False
    return np.array_equal(trainee.place.fetch(view[:: stride_of(len(view))]), stored.sample)


def _places(contents: list[tuple[int, bytes] | None]) -> list[_Place]:
    """Give each content, a size and a checksum, to the lowest rank that has it. All ranks must call it."""
    places: dict[tuple[int, bytes] | None, _Place] = {None: LEFT_OUT}
    for held in distinct(contents):
        start = ROW_BYTES * len(held.value)
        for size, checksum in filter(None, held.value):
            if (size, checksum) not in places:
                places[size, checksum] = _Place(held.first, start, start + size)
                start += size
    return [places[content] for content in contents]


def load_weights(trainee: TorchTrainee, step: RecordedStep, position: int) -> None:
    """Overwrite the state's bytes with those of ``step``. Raises OSError and BadCheckpoint, perhaps after it
    has overwritten some."""
    views = list(weight_views(trainee, with_frozen=step.has_table).values())
    own = _read(step, position)
    if not step.has_table:  # release 0.6 has stored all views at each rank
        _load(trainee, views, own)
        return
    if len(own) < ROW_BYTES * len(views):
        raise BadCheckpoint(f"{step.folder} has the weights of another model")
    table = np.frombuffer(own[: ROW_BYTES * len(views)].tobytes(), NUMBER).reshape(len(views), -1)
    places = [_Place(*row) for row in table.tolist()]
    for rank in sorted({place.rank for place in places if place != LEFT_OUT}):
        data = own if rank == position else _read(step, rank)
        for place, view in zip(places, views, strict=True):
            if place.rank == rank:
                _load(trainee, [view], data[place.start : place.stop])


def _read(step: RecordedStep, position: int) -> Bytes:
    lineage = step.gradient.lineage.encode()
    data = read_shard(file_of(step, position))
    if not data.startswith(lineage):
        raise BadCheckpoint(f"{step.folder} has the weights of another step")
    return np.frombuffer(data, np.uint8, offset=len(lineage))


def _load(trainee: TorchTrainee, views: list[Any], data: Bytes) -> None:
    if len(data) != sum(map(len, views)):
        raise BadCheckpoint("the stored weights are those of another model")
    trainee.place.load(views, data.copy())  # torch warns of memory that is read-only
