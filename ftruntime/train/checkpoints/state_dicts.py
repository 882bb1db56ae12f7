"""Presents the bytes of a rank's state as the state_dicts of a checkpoint, without copying them.

"model" and "optimizer" are laid out as by ``torch.distributed.checkpoint.state_dict.get_state_dict``, so
whatever reads such checkpoints reads these.
"""

import functools
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor

from ftruntime.system.memory import Bytes
from ftruntime.train.model.accelerator import host_mesh
from ftruntime.train.model.bucket_groups import WRAPPERS, local
from ftruntime.train.model.replica_collectives import distinct
from ftruntime.train.model.tensor_memory import bytes_of
from ftruntime.train.state.frozen_weights import PartialCopy
from ftruntime.train.state.state_tensor import PER_RANK, Part
from ftruntime.train.state.trainee import TorchTrainee
from ftruntime.train.state.training_state import PlainValues
from ftruntime.train.torch_internals import tree_leaves


class Names:
    """Knows the name, shape and sharding of each tensor in the state of ``trainee``.

    All ranks of a replica must construct it together. Afterwards any thread may use it.
    """

    def __init__(self, trainee: TorchTrainee) -> None:
        self._content, self._place = trainee.content, trainee.place
        self._optimizers = trainee.optimizers
        self._names = trainee.content.param_names
        self._parts = [part._replace(tensor=_without_memory(part.tensor)) for part in trainee.content.stored]
        self.values_bytes = len(trainee.content.values)
        self.objects = [one.name for one in trainee.content.objects]
        # Called now, not during a save: state_dict() makes FSDP free what a forward pass has gathered (!).
        every = {WRAPPERS.sub("", name): value for name, value in trainee.model.state_dict().items()}
        tied = trainee.model.named_parameters(remove_duplicate=False)
        self._aliases = {WRAPPERS.sub("", name): self._names[param] for name, param in tied}
        self._constant = {name: every[name] for name in every.keys() - self._aliases.keys()}
        self.tied = {
            f"model.{name}": f"model.{to}"
            for name, to in self._aliases.items()
            if name != to and any(part.path == ("model", to) for part in self._parts)
        }
        self._groups_key = _groups_key(list(self._aliases))

    def parts(self, state: Bytes | PartialCopy) -> Iterator[Part]:
        """Yield each named tensor of the training state, as a view into the byte buffer ``state``."""
        at = 0
        on_host = functools.cache(host_mesh)  # a mesh lists its ranks, so tensors share one
        for part in self._parts:
            shard = local(part.tensor)
            size = shard.numel() * shard.element_size()
            yield part._replace(tensor=_shaped(state[at : at + size], part.tensor, shard, on_host))
            at += size

    def copy_frozen(self, state: Bytes) -> bool:
        """Copy the script's frozen parameters to their places in ``state``, and return whether it has any."""
        self.copy_present(state, self._content.frozen_paths)
        return bool(self._content.frozen_paths)

    def copy_present(self, state: Bytes, paths: Collection[tuple[str, ...]]) -> None:
        """Copy the rank's present tensors at ``paths`` to their places in ``state``."""
        present = {part.path: part.tensor for part in self._content.stored if part.path in paths}
        at = 0
        for part in self._parts:
            size = local(part.tensor).nbytes
            if size and part.path in present:
                self._place.save(bytes_of(present[part.path]), state[at : at + size], self._place.mark())
            at += size

    def empty(self, path: tuple[str, ...]) -> tuple[Bytes, Tensor]:
        """Allocate the tensor at ``path``, and return its bytes and a view of them."""
        like = next(part.tensor for part in self._parts if part.path == path)
        block = np.empty(local(like).nbytes, np.uint8)
        return block, _shaped(block, like, local(like), host_mesh)

    def whole(self, state: Bytes | PartialCopy, position: int) -> dict[str, Any]:
        """Return complete state_dicts for ``state``: its tensors, the parameter groups, and the model's
        constants and tied names."""
        found = nested(self.parts(state), position)
        numbers = PlainValues.of(state[-self.values_bytes :]).numbers
        found["optimizer"][self._groups_key] = [
            {**_storable(group), **given, "params": self._names_in(group)}
            for group, given in zip(self._optimizers.param_groups, numbers, strict=True)
        ]
        model = found["model"]
        found["model"] = (
            self._constant | model | {name: model[to] for name, to in self._aliases.items() if to in model}
        )
        return found

    def _names_in(self, group: dict[str, Any]) -> list[str]:
        """Return the parameter names of the optimizer's ``group``, each once. A process that has taken over a
        lost GPU's shards lists each parameter several times."""
        return list(dict.fromkeys(self._names[p] for p in group["params"] if p in self._names))


def nested(parts: Iterable[Part], position: int) -> dict[str, Any]:
    """Arrange ``parts``, which belong to the rank at ``position``, as the nested dicts of a checkpoint."""
    found: dict[str, Any] = {"model": {}, "optimizer": {"state": {}}}
    for part in parts:
        *folders, key = keys_of(part, position)
        into = found
        for folder in folders:
            into = into.setdefault(folder, {})
        into[key] = part.tensor
    return found


def keys_of(part: Part, position: int) -> tuple[str, ...]:
    """Return the keys under which the rank at ``position`` stores ``part``."""
    return (PER_RANK, str(position), *part.path[1:]) if part.path[0] == PER_RANK else part.path


def _without_memory(tensor: Tensor) -> Tensor:
    """Return a meta tensor with the dtype, shape, strides and sharding of ``tensor``. It holds no reference
    to the memory of ``tensor``, which may be replaced later."""
    shard = local(tensor)
    meta = torch.empty_strided(shard.shape, shard.stride(), dtype=shard.dtype, device="meta")
    return DTensor(meta, tensor._spec, requires_grad=False) if isinstance(tensor, DTensor) else meta


def _storable(group: dict[str, Any]) -> dict[str, Any]:
    """Return ``group`` without functions, and without tensors, which are stored with the state."""
    return {
        key: value
        for key, value in group.items()
        if not any(callable(leaf) or isinstance(leaf, Tensor) for leaf in tree_leaves(value))
    }


def _groups_key(params: list[str]) -> str:
    """Return the key under which this rank stores its parameter groups.

    Pipeline stages have different groups, and a checkpoint keeps only one value for each key, so each stage
    needs its own.
    """
    first = next(held.first for held in distinct(params[:1]) if held.value == params[:1])
    return f"param_groups_of_rank_{first}" if first else "param_groups"


def _shaped(block: Bytes, like: Tensor, shard: Tensor, on_host: Callable[[DeviceMesh], DeviceMesh]) -> Tensor:
    """View the bytes ``block`` as a tensor with the type, shape and sharding of ``like``, whose local part is
    ``shard``."""
    tensor = torch.from_numpy(block).view(shard.dtype) if len(block) else torch.empty(0, dtype=shard.dtype)
    tensor = (
        tensor.view(shard.shape) if shard.is_contiguous() else tensor.as_strided(shard.shape, shard.stride())
    )
    if not isinstance(like, DTensor):
        return tensor
    mesh = on_host(like.device_mesh)
    return DTensor.from_local(
        tensor, mesh, like.placements, run_check=False, shape=like.shape, stride=like.stride()
    )
