"""Writes a rank's unchanged frozen parameters into data files of their own, which its checkpoints share."""

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
import xxhash
from torch import Tensor
from torch.distributed.checkpoint import SavePlan, SavePlanner
from torch.distributed.checkpoint.planner import WriteItem
from torch.distributed.checkpoint.storage import WriteResult

from ftruntime.checkpoints.catalogue import data_of
from ftruntime.checkpoints.shared_files import SharedFile
from ftruntime.observe import say
from ftruntime.system.memory import Bytes

from .tensor_files import FileTask, TensorWriter, in_streams

USED_SHARE: Final = 0.25  # a file is written anew if less of it is still unchanged


class FrozenTensor(NamedTuple):
    checksum: bytes
    read: Callable[[], Bytes]


class FrozenFile(NamedTuple):
    """A data file with its checksum, and by key the checksum and the index entry of each of its tensors."""

    shared: SharedFile
    checksum: str
    tensors: dict[str, tuple[bytes, WriteResult]]


class SharingWriter(TensorWriter):
    """A ``TensorWriter`` that shares the tensors ``frozen`` with other checkpoints. Of these, the state_dict
    gives only the shapes. ``known`` has the files of this rank's last checkpoint, and is updated."""

    def __init__(self, frozen: Mapping[str, FrozenTensor], known: list[FrozenFile], *args: Any) -> None:
        super().__init__(*args)
        self._frozen = frozen
        self._known = known

    def prepare_local_plan(self, plan: SavePlan) -> SavePlan:
        """Put frozen tensors first, so that a replicated one is dealt to the same rank in every save."""
        plan = super().prepare_local_plan(plan)
        assert self._frozen.keys() <= {item.index.fqn for item in plan.items}, "zeros would be saved"
        plan.items.sort(key=lambda item: (item.index.fqn not in self._frozen, item.index.fqn))
        return plan

    def _resolve(self, item: WriteItem, planner: SavePlanner) -> Any:
        like = planner.resolve_data(item)
        if (frozen := self._frozen.get(item.index.fqn)) is None:
            return like
        assert isinstance(like, Tensor)
        return torch.from_numpy(frozen.read()).view(like.dtype).as_strided(like.shape, like.stride())

    def _files(self, items: list[WriteItem], planner: SavePlanner) -> list[FileTask]:
        tasks = super()._files([item for item in items if item.index.fqn not in self._frozen], planner)
        rest = {item.index.fqn: item for item in items if item.index.fqn in self._frozen}
        for file in self._known:
            sizes = {key: result.size_in_bytes for key, (_, result) in file.tensors.items()}
            same = [
                key for key in sizes if key in rest and self._frozen[key].checksum == file.tensors[key][0]
            ]
            if sum(sizes[key] for key in same) >= USED_SHARE * sum(sizes.values()):
                tasks.append(partial(self._reuse, file, [rest.pop(key) for key in same], planner))
        self._known.clear()
        return tasks + [partial(self._add, some, planner) for some in in_streams(rest.values()) if some]

    def _reuse(self, file: FrozenFile, items: list[WriteItem], planner: SavePlanner) -> list[WriteResult]:
        if not file.shared.add_to(self._folder, lambda: file.checksum, _warn):
            return self._add(items, planner, sought=file.shared.name)
        self._known.append(file)
        self.sums[file.shared.name] = file.checksum
        return [file.tensors[item.index.fqn][1] for item in items]

    def _add(self, items: list[WriteItem], planner: SavePlanner, sought: str = "") -> list[WriteResult]:
        """Write a file with ``items``, unless a checkpoint has it. None has the file ``sought``."""
        sums = {item.index.fqn: self._frozen[item.index.fqn].checksum for item in items}
        likes: list[Any] = [planner.resolve_data(item) for item in items]
        content = (torch.__version__, sums, [(like.dtype, like.shape, like.stride()) for like in likes])
        shared = SharedFile(data_of(self._position, xxhash.xxh3_64_intdigest(repr(content).encode())))
        results: list[WriteResult] = []

        def expected() -> str:
            results[:] = results or self._save(shared.name, items, planner, lambda content: None)
            return self.sums[shared.name]

        if shared.name == sought or not shared.add_to(self._folder, expected, _warn):
            results = self._write_file(shared.name, items, planner)
            shared.trust(self._folder / shared.name)
        tensors = {result.index.fqn: (sums[result.index.fqn], result) for result in results}
        self._known.append(FrozenFile(shared, self.sums[shared.name], tensors))
        return results


def _warn(file: Path) -> None:
    say(f"{file} is damaged, also in the checkpoints that share it: the one being saved does not use it")
