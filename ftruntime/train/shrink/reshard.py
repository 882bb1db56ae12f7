"""Moves tensors between two shardings. Processes exchange only the regions where old and new shards
overlap."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor

from ftruntime.train.model.boxes import Box, Sharding

BATCH_ELEMENTS: Final = 16 << 20  # for each rank and collective; this bounds the staging memory
Shards = Callable[[int, int], Tensor]  # returns a shard, given the number of the tensor and a rank


class Side(NamedTuple):
    """The source or target layout of a reshard. ``ranks`` are the layout's ranks that this process holds, and
    ``process_of`` gives the process that holds each rank."""

    shardings: Sequence[Sharding]
    ranks: Sequence[int]
    process_of: Mapping[int, int] | Sequence[int]


class _Transfer(NamedTuple):
    """One piece to send to the process ``peer`` or receive from it: the slice ``where`` of the shard of
    ``rank``."""

    peer: int
    tensor: int
    rank: int
    where: tuple[slice, ...]


class Reshard:
    """Copies tensors from the ``source`` layout to the ``target`` layout with all-to-all collectives. All
    processes must construct it and call it together."""

    def __init__(self, source: Side, target: Side, processes: int, device: torch.device) -> None:
        self._processes = processes
        self._device = device
        self._elements = [each.box(0).numel for each in target.shardings]
        self._receives: list[list[_Transfer]] = [[] for _ in target.shardings]
        self._sends: list[list[_Transfer]] = [[] for _ in target.shardings]
        requests: list[list[tuple[int, int, Box]]] = [[] for _ in range(processes)]
        for tensor, sharding in enumerate(target.shardings):
            for rank in target.ranks:
                wanted = sharding.box(rank)
                for holder, box in source.shardings[tensor].holders(wanted, source.ranks[0]):
                    peer = source.process_of[holder]
                    requests[peer].append((tensor, holder, box))
                    self._receives[tensor].append(_Transfer(peer, tensor, rank, box.within(wanted)))
        for peer, content in enumerate(_exchanged(list(map(msgspec.msgpack.encode, requests)), device)):
            for tensor, holder, box in msgspec.msgpack.decode(content, type=list[tuple[int, int, Box]]):
                held = source.shardings[tensor].box(holder)
                self._sends[tensor].append(_Transfer(peer, tensor, holder, box.within(held)))

    def __call__(self, dtypes: Mapping[int, torch.dtype], source: Shards, target: Shards) -> None:
        """Copy the tensors whose numbers are the keys of ``dtypes`` from the source shards to the target
        shards."""
        for dtype in dict.fromkeys(dtypes.values()):
            for batch in self._batches(tensor for tensor in dtypes if dtypes[tensor] == dtype):
                sent, sent_sizes = self._views(self._sends, batch, source)
                filled, sizes = self._views(self._receives, batch, target)
                staged = torch.empty(sum(sent_sizes), dtype=dtype, device=self._device)
                for view, piece in _pieces(staged, sent):
                    piece.copy_(view)
                for view, piece in _pieces(_all_to_all(staged, sent_sizes, sizes), filled):
                    view.copy_(piece)

    def _batches(self, tensors: Iterable[int]) -> Iterator[list[int]]:
        batch = []
        elements = 0
        for tensor in tensors:
            batch.append(tensor)
            elements += self._elements[tensor]
            if elements >= BATCH_ELEMENTS:
                yield batch
                batch = []
                elements = 0
        if batch:
            yield batch

    def _views(
        self, transfers: list[list[_Transfer]], batch: list[int], shards: Shards
    ) -> tuple[list[Tensor], list[int]]:
        """Return the views to transfer, ordered by peer, and the number of elements for each peer."""
        views = []
        sizes = [0] * self._processes
        for each in sorted((each for tensor in batch for each in transfers[tensor]), key=lambda t: t.peer):
            views.append(shards(each.tensor, each.rank)[each.where])
            sizes[each.peer] += math.prod(span.stop - span.start for span in each.where)
        return views, sizes


def _pieces(flat: Tensor, views: list[Tensor]) -> Iterator[tuple[Tensor, Tensor]]:
    pieces = flat.split_with_sizes([view.numel() for view in views])
    return ((view, piece.view(view.shape)) for view, piece in zip(views, pieces, strict=True))


def _all_to_all(sent: Tensor, sent_sizes: list[int], sizes: list[int]) -> Tensor:
    if len(sizes) == 1:  # a single process may have no group
        return sent
    received = sent.new_empty(sum(sizes))
    dist.all_to_all_single(received, sent, sizes, sent_sizes)
    return received


def _exchanged(messages: list[bytes], device: torch.device) -> list[bytes]:
    """Send one message to each process, and return the message from each. They travel as tensors on
    ``device``, because the process group may accept no others."""
    lengths = list(map(len, messages))
    ones = [1] * len(messages)
    sizes = _all_to_all(torch.tensor(lengths, device=device), ones, ones).tolist()
    sent = torch.frombuffer(bytearray(b"".join(messages)), dtype=torch.uint8).to(device)
    received = _all_to_all(sent, lengths, sizes).cpu()
    return [part.numpy().tobytes() for part in received.split_with_sizes(sizes)]
