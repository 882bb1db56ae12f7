"""Finds the stored shards that overlap a rank's own, by reading as few of a checkpoint's indexes as possible.

A checkpoint with an index for each rank also stores a *layout*, which says how each tensor was sharded and
does not grow with the ranks. The layout only suggests where to look first. The stored shards that are found
must cover the local shards completely, because uncovered elements would silently keep their old values (!).
"""

import functools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from torch import Size, Tensor
from torch.distributed.checkpoint.metadata import (
    ChunkStorageMetadata,
    Metadata,
    MetadataIndex,
    TensorProperties,
    TensorStorageMetadata,
)
from torch.distributed.tensor import DTensor

from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model.boxes import Box, Sharding, axes_of, splits_of


class Stage(NamedTuple):
    """Says how ``tensors`` are sharded in one pipeline stage of a checkpoint. ``rank`` is one of its
    ranks."""

    rank: int
    tensors: dict[str, Sharding]


def shardings_in(content: Mapping[str, Any]) -> dict[str, Sharding]:
    """Return the sharding of each tensor in the flattened state_dict ``content``. A tensor whose sharding
    cannot be described is given as unsharded."""
    axes = functools.cache(axes_of)

    def sharding(key: str, tensor: Tensor) -> Sharding:
        if not isinstance(tensor, DTensor):
            return getattr(tensor, "stored_sharding", Sharding(tuple(tensor.shape)))
        try:
            return Sharding(tuple(tensor.shape), splits_of(key, tensor, axes(tensor.device_mesh)))
        except ConfigError:
            return Sharding(tuple(tensor.shape))

    return {key: sharding(key, value) for key, value in sorted(content.items()) if isinstance(value, Tensor)}


def has_shards(index: Metadata, tensors: Mapping[str, Tensor]) -> bool:
    """Return whether ``index`` lists each local shard of ``tensors`` with the same offsets and sizes."""
    for key, tensor in tensors.items():
        stored = getattr(index.state_dict_metadata.get(key), "chunks", ())
        if not set(_boxes(tensor)) <= set(map(_box, stored)):
            return False
    return True


class ShardSearch:
    """Searches a checkpoint's indexes for the shards needed to load ``tensors``.

    found:    for each flattened key, the stored shape and the overlapping shards
    missing:  for each flattened key, the tensor regions not found yet. A key stays until its shape is known
    """

    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        self.found: dict[str, TensorStorageMetadata] = {}
        self._items: dict[MetadataIndex, Any] = {}  # the index entry of each of those shards
        self.missing = {key: _boxes(tensor) for key, tensor in tensors.items()}
        self._tensors = tensors
        self._seen_at: dict[str, int] = {}

    def take(self, index: Metadata, rank: int) -> None:
        """Move the missing shards that the ``index`` of ``rank`` lists from ``missing`` to ``found``."""
        for key in list(self.missing):
            entry = index.state_dict_metadata.get(key)
            if not isinstance(entry, TensorStorageMetadata):
                continue
            self._seen_at.setdefault(key, rank)
            kept = self._entry(key, entry.size)
            for chunk in entry.chunks if key in self.missing else ():
                place = MetadataIndex(key, chunk.offsets)
                box = _box(chunk)
                wanted = self.missing.get(key, ())
                if any(part.overlap(box).numel for part in wanted) and place not in self._items:
                    kept.chunks.append(chunk)
                    self._items[place] = index.storage_data[place]
                    self.missing[key] = [rest for part in wanted for rest in part.without(box)]
            if not self.missing.get(key):
                self.missing.pop(key, None)

    def _entry(self, key: str, shape: Size) -> TensorStorageMetadata:
        """Return the metadata of tensor ``key`` in ``found``, adding it if it is new.

        The search for this tensor ends if no region of it is missing. It also ends if the stored ``shape`` is
        wrong; the checkpoint's reader reports that error.
        """
        entry = self.found.setdefault(key, TensorStorageMetadata(TensorProperties(), shape, []))
        if shape != self._tensors[key].shape or not self.missing[key]:
            entry.size = shape
            del self.missing[key]
        return entry

    def overlaps(self) -> Iterator[tuple[Any, Box, Box, Tensor]]:
        """Yield what to copy from each stored shard that overlaps a local shard.

        Each item has the stored shard's index entry, the stored shard's box (its region of the tensor), the
        box of the overlap, and the view of the local tensor into which the overlap is loaded.
        """
        for key, tensor in self._tensors.items():
            for box in _boxes(tensor):
                shard_at = getattr(tensor, "__get_tensor_shard__", None)
                shard = tensor if shard_at is None else shard_at(MetadataIndex(key, box.starts))
                for chunk in self.found[key].chunks:
                    if (overlap := box.overlap(_box(chunk))).numel:
                        entry = self._items[MetadataIndex(key, chunk.offsets)]
                        yield entry, _box(chunk), overlap, shard.detach()[overlap.within(box)]

    def holders(self, layout: Sequence[Stage]) -> Iterator[int]:
        """Yield the stored ranks that hold missing shards according to ``layout``. Keys that ``layout`` does
        not list are dropped from ``missing``."""
        places = {key: (stage.rank, cut) for stage in layout for key, cut in stage.tensors.items()}
        for key in list(self.missing):
            if key in places:
                self._entry(key, Size(places[key][1].shape))
            else:
                del self.missing[key]
        # Uncut tensors come last, since the ranks that are read for the others have them too.
        for key in sorted(self.missing, key=lambda key: -len(places[key][1].splits)):
            first, sharding = places[key]
            for wanted in self.missing.get(key, ()):
                for rank, box in sharding.holders(wanted, self._seen_at.get(key, first)):
                    if any(part.overlap(box).numel for part in self.missing.get(key, ())):
                        yield rank


def _box(chunk: ChunkStorageMetadata) -> Box:
    return Box(tuple(chunk.offsets), tuple(map(sum, zip(chunk.offsets, chunk.sizes, strict=True))))


def _boxes(tensor: Tensor) -> list[Box]:
    """Return the local shards of ``tensor`` that have elements, as torch's checkpoints see them."""
    if isinstance(tensor, DTensor) and tensor.device_mesh.get_coordinate() is None:
        return []
    chunks = getattr(tensor, "__create_chunk_list__", None)
    boxes = [Box((0,) * tensor.ndim, tuple(tensor.shape))] if chunks is None else map(_box, chunks())
    return [box for box in boxes if box.numel]
