"""Writes the index of one rank of a large replica, and merges such indexes into one for torch's tools.

An index (torch's ``Metadata``) has an entry for each shard of each tensor. A shared index thus grows with the
number of ranks, and torch has one rank gather it and every rank read it. So each rank of a large replica
indexes only its own file. To restore its state, it needs no other index unless the sharding has changed
(``shard_search.py``).
"""

import pickle
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from torch.distributed.checkpoint import DefaultSavePlanner
from torch.distributed.checkpoint.metadata import Metadata, MetadataIndex, TensorStorageMetadata

from ftruntime.checkpoints.catalogue import METADATA, durable

from .reader import is_of_one_rank
from .shard_search import Stage, shardings_in
from .tensor_files import TensorWriter


def write_alone(writer: TensorWriter, content: dict[str, Any], position: int) -> tuple[Stage, int]:
    """Write the files and the index of the rank at ``position``. Returns its part of the layout, and the
    number of entries in its index.

    These are the steps of ``dcp.save(use_collectives=False)``, which would leave the other ranks waiting if
    it failed. It raises whatever torch does.
    """
    planner = DefaultSavePlanner()
    planner.set_up_planner(content)
    (plan,), index = planner.create_global_plan([writer.prepare_local_plan(planner.create_local_plan())])
    written = writer.write_data(planner.finish_plan(plan), planner).wait()
    writer.finish(index, [written])
    common = {key: value for key, value in planner.state_dict.items() if not is_of_one_rank(key)}
    return Stage(position, shardings_in(common)), len(written)


def joined(indexes: Iterable[Metadata]) -> Metadata:
    """Merge ``indexes`` into one. A shard that several of them list is taken from the first."""
    whole = Metadata({}, planner_data={}, storage_data={})
    for index in indexes:
        whole.storage_meta = whole.storage_meta or index.storage_meta
        whole.version = index.version
        whole.planner_data |= index.planner_data or {}
        for key, entry in index.state_dict_metadata.items():
            if not isinstance(entry, TensorStorageMetadata):
                whole.state_dict_metadata.setdefault(key, entry)
                continue
            empty = TensorStorageMetadata(entry.properties, entry.size, [])
            known = whole.state_dict_metadata.setdefault(key, empty)
            assert isinstance(known, TensorStorageMetadata), f"{key} is a tensor at only some ranks"
            known.chunks += [
                chunk
                for chunk in entry.chunks
                if 0 not in chunk.sizes and MetadataIndex(key, chunk.offsets) not in whole.storage_data
            ]
        for place, stored in index.storage_data.items():
            if not _is_empty(index, place):  # it would hide a shard that begins at the same offset
                whole.storage_data.setdefault(place, stored)
    return whole


def _is_empty(index: Metadata, place: MetadataIndex) -> bool:
    entry = index.state_dict_metadata[place.fqn]
    chunks = entry.chunks if isinstance(entry, TensorStorageMetadata) else []
    return any(chunk.offsets == place.offset and 0 in chunk.sizes for chunk in chunks)


def write_index(folder: Path, index: Metadata) -> None:
    """Store ``index``, which covers the files of all ranks, in the checkpoint ``folder``. Raises OSError."""
    durable(folder / METADATA, pickle.dumps(index))
