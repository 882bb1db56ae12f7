"""Counts the files and index bytes that a rank reads to restore a checkpoint of other ranks or layouts.

    python -m benchmarks.scale.reshard_costs [RANKS ...]

One process plays every rank in turn, with the product's writer and reader and without a process group. Each
restored state is compared with the tensors from which it was cut.
"""

import contextlib
import io
import math
import os
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
import torch
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Replicate, Shard

from ftruntime.checkpoints.catalogue import LAYOUT, METADATA, Format
from ftruntime.system.memory import Bytes
from ftruntime.train.checkpoints.dcp_storage import write_sums
from ftruntime.train.checkpoints.indexes import write_alone
from ftruntime.train.checkpoints.restore import read_state
from ftruntime.train.checkpoints.shard_search import Stage
from ftruntime.train.checkpoints.state_dicts import Names, nested
from ftruntime.train.checkpoints.tensor_files import TensorWriter
from ftruntime.train.model.bucket_groups import local
from ftruntime.train.state.state_tensor import PER_RANK, Part
from ftruntime.train.torch_internals import StridedShard

LAYERS = 2
# The shape of each tensor of a layer, and the dimension that tensor parallelism cuts. FSDP cuts the first.
TENSORS = {"columns": ((1024, 2), 0), "rows": ((1021, 8), 1), "tiny": ((5,), None)}


class Mesh(NamedTuple):
    """The sizes of a replica's pipeline, FSDP and tensor dimensions, the outermost first."""

    pp: int
    dp: int
    tp: int

    @property
    def ranks(self) -> int:
        return math.prod(self)


class Counts(NamedTuple):
    """Different files, calls of ``open``, and the bytes of indexes and layout, as often as they were read."""

    files: int
    opened: int
    index_bytes: int


def whole(layer: int, name: str) -> Tensor:
    shape = TENSORS[name][0]
    return torch.arange(1.0, math.prod(shape) + 1).view(shape) + 10_000 * layer


def _chunk(tensor: Tensor, count: int, number: int, dim: int) -> Tensor:
    chunks = tensor.chunk(count, dim)
    return chunks[number] if number < len(chunks) else tensor.narrow(dim, 0, 0)


class Rank(Names):
    """The state of the rank at ``position`` of ``mesh``. ``own`` is a tensor that it stores for itself."""

    def __init__(self, mesh: Mesh, position: int, own: float = 7.0, kind: str = "state") -> None:
        self.position = position
        self.values_bytes = 8
        stage, dp, tp = map(int, np.unravel_index(position, mesh))
        ranks = torch.arange(mesh.ranks).view(mesh)[stage]
        devices = DeviceMesh("cpu", ranks, _init_backend=False, _rank=position)
        self._parts = [Part("own", (PER_RANK, kind, "own"), torch.tensor([own]))]
        for layer in range(stage, LAYERS, mesh.pp):
            self._parts.append(Part("step", ("optimizer", "state", str(layer), "step"), torch.tensor(3.0)))
            for name, (_, dim) in TENSORS.items():
                full = whole(layer, name)
                shard = _chunk(full if dim is None else _chunk(full, mesh.tp, tp, dim), mesh.dp, dp, 0)
                by_fsdp = StridedShard(0, split_factor=mesh.tp) if dim == 0 and mesh.tp > 1 else Shard(0)
                placements = (by_fsdp, Replicate() if dim is None else Shard(dim))
                tensor = DTensor.from_local(
                    shard.contiguous(), devices, placements, shape=full.shape, stride=full.stride()
                )
                self._parts.append(Part(name, ("model", f"{layer}.{name}"), tensor))

    def copy_frozen(self, state: Bytes) -> bool:
        return False  # it has no frozen parameters

    def state(self) -> Bytes:
        tensors = [local(part.tensor).flatten() for part in self._parts]
        return torch.cat([*tensors, torch.ones(2)]).numpy().view(np.uint8)


def write(folder: Path, mesh: Mesh, rank_at: Callable[[Mesh, int], Rank] = Rank) -> Path:
    """Write the checkpoint of all ranks of ``mesh``, each with an index of its own."""
    layout: dict[str, Stage] = {}
    writers = [TensorWriter(folder, at, Format().index_of(at)) for at in range(mesh.ranks)]
    with mock.patch.object(os, "fsync"):
        for position in range(mesh.ranks):
            rank = rank_at(mesh, position)
            state = rank.state()
            content = nested(rank.parts(state), position)
            content["fthsdp"] = {"extras": {str(position): torch.from_numpy(state[-8:].copy())}}
            stage, _ = write_alone(writers[position], content, position)
            layout.setdefault(repr(stage.tensors), stage)
        for position in range(mesh.ranks):
            assert not write_sums(writers[position], position, "", mesh.ranks, list(layout.values()))
    return folder


@contextlib.contextmanager
def opened_in(folder: Path) -> Iterator[list[Path]]:
    """Yield a list that gets each file in ``folder`` that the block opens."""
    opened: list[Path] = []
    original = io.open

    def noting(file: Any, *arguments: Any, **keywords: Any) -> Any:
        result = original(file, *arguments, **keywords)
        if str(file).startswith(str(folder)):
            opened.append(Path(file))
        return result

    with mock.patch.object(io, "open", noting):
        yield opened


def restore(folder: Path, mesh: Mesh, position: int) -> Counts:
    """Restore one rank of ``mesh``, verify its state, and return what it has read."""
    rank = Rank(mesh, position)
    expected = rank.state()
    with opened_in(folder) as opened:
        state = read_state(rank, folder, np.zeros_like(expected), position, mesh.ranks)
    assert np.array_equal(state, expected), f"rank {position} of {mesh} has a wrong state"
    indexes = [file for file in opened if file.name.endswith((METADATA, LAYOUT))]
    return Counts(len(set(opened)), len(opened), sum(file.stat().st_size for file in indexes))


def worst(folder: Path, mesh: Mesh, positions: Iterable[int]) -> Counts:
    return Counts(*map(max, zip(*(restore(folder, mesh, at) for at in positions), strict=True)))


def changes(ranks: int) -> dict[Mesh, dict[str, Mesh]]:
    """Return meshes of ``ranks`` ranks, each with those that continue from its checkpoint."""
    return {
        Mesh(1, ranks, 1): {
            "FSDP, unchanged": Mesh(1, ranks, 1),
            "FSDP, half the ranks": Mesh(1, ranks // 2, 1),
            "FSDP, twice the ranks": Mesh(1, ranks * 2, 1),
            "FSDP, three quarters": Mesh(1, ranks * 3 // 4, 1),
        },
        Mesh(2, ranks // 4, 2): {
            "pp 2, tp 2, half the ranks": Mesh(2, ranks // 8, 2),
            "pp 2, tp 2 to tp 4": Mesh(2, ranks // 8, 4),
            "pp 2, tp 2 to FSDP": Mesh(1, ranks, 1),
        },
    }


def main() -> None:
    print(
        "| change | stored ranks | files | opens | index bytes | bytes of all indexes |\n" + "|---" * 6 + "|"
    )
    for ranks in map(int, sys.argv[1:] or (16, 64, 256)):
        for old, news in changes(ranks).items():
            with tempfile.TemporaryDirectory() as name:
                folder = write(Path(name), old)
                total = sum(file.stat().st_size for file in folder.glob(f"*{METADATA}"))
                for change, new in news.items():
                    counts = " | ".join(f"{count:,}" for count in worst(folder, new, range(new.ranks)))
                    print(f"| {change} | {ranks} | {counts} | {total:,} |", flush=True)


if __name__ == "__main__":
    main()
