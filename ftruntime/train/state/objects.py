"""Makes schedulers, averages of weights and the script's own objects part of the state.

A state_dict is split into its tensors, which are copied like parameters, and the remaining plain values.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, Protocol

import numpy as np
import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model.bucket_groups import local

from .plain_values import pack
from .state_tensor import PER_RANK, Part

# stand for them among the plain values
TENSOR = b"\0fthsdp tensor"
ARRAY = b"\0fthsdp array"
SEQUENCES: Final = (list, tuple)
NUMBERS: Final = "biufc"  # the kinds of arrays that travel as tensors


class Stateful(Protocol):
    """An object that can be part of the state. Its ``state_dict`` holds plain values, and tensors or arrays
    of fixed shapes."""

    def state_dict(self) -> Mapping[str, Any]: ...

    def load_state_dict(self, state: Any, /) -> object: ...


class StateObject:
    """Records what ``target``, a ``Stateful`` or a dict, held after the last update. Raises ConfigError.

    values:  its plain values, packed
    parts:   its tensors, which share memory with ``target`` where they can
    """

    def __init__(self, name: str, target: Stateful | dict[str, Any]) -> None:
        stateful = hasattr(target, "state_dict") and hasattr(target, "load_state_dict")
        if not (stateful or isinstance(target, dict)):
            raise ConfigError(
                f"state {name!r} is a {type(target).__name__}: give a dict, or an object with state_dict() "
                "and load_state_dict()"
            )
        self.name = name
        self.target = target
        self._shapes = _shapes(self._split()[1])
        self.commit(set())

    def _split(self) -> tuple[bytes, dict[str, Tensor]]:
        tensors: dict[str, Tensor] = {}

        def take(key: str, value: Any) -> Any:
            if isinstance(value, Tensor):
                tensors[key] = value
                return TENSOR
            if isinstance(value, np.ndarray) and value.dtype.kind in NUMBERS:
                tensors[key] = torch.from_numpy(value.copy())  # it has no version that would show a change
                return ARRAY
            return value

        content = self.target if isinstance(self.target, dict) else self.target.state_dict()
        return pack(_mapped(content, self.name, take), self.name), tensors

    def commit(self, seen: set[int]) -> None:
        """Record ``target`` after an update. ``seen`` has the addresses of the state's other tensors, and
        this object's are added to it."""
        self.values, tensors = self._split()
        if (shapes := _shapes(tensors)) != self._shapes:
            key = min(key for key, _ in shapes.items() ^ self._shapes.items())
            raise ConfigError(
                f"{key} was {self._shapes.get(key, 'no tensor')} and is {shapes.get(key, 'no tensor')}: "
                "give every tensor of the state its final shape before the Trainer is made"
            )
        self._read = {key: (tensor, tensor._version) for key, tensor in tensors.items()}
        self.parts = []
        self._shared = set[int]()  # the tensors, by id, that share memory with an earlier part of the state
        for key in self._shapes:
            if local(tensors[key]).data_ptr() in seen:
                self._shared.add(id(tensors[key]))
            self.parts.append(_part(key, tensors[key], seen))

    def changed(self, tensors_too: bool = True) -> str:
        """Return the name of something that has changed since ``commit``, or "" if nothing has."""
        values, tensors = self._split()
        if values != self.values:
            return self.name
        for key, (tensor, version) in self._read.items() if tensors_too else ():
            then = local(tensor)
            now = local(tensors[key])
            if tensor._version != version or (then.data_ptr() != now.data_ptr() and not same(then, now)):
                return key
        return ""

    def load(self, values: Any) -> None:
        """Load ``parts``, which an installed state has overwritten, and the unpacked ``values`` into
        ``target``."""
        tensors = {part.name: part.tensor for part in self.parts}

        def put(key: str, value: Any) -> Any:
            if value == ARRAY:
                return tensors[key].numpy()
            return tensors[key] if value == TENSOR else value

        content = _mapped(values, self.name, put)
        if isinstance(self.target, dict):
            self._refill(self.target, content, set(self._shared))
        else:
            self.target.load_state_dict(content)

    def _refill(self, old: dict[Any, Any], new: dict[Any, Any], used: set[int]) -> None:
        items = {key: self._filled(old.get(key), item, used) for key, item in new.items()}
        old.clear()  # the order of the keys is part of the state
        old.update(items)

    def _filled(self, old: Any, new: Any, used: set[int]) -> Any:
        """Return ``old`` with the content of ``new``, so that the script's references to it stay valid, or
        else ``new``. What is ``used`` already holds another value."""
        if old is new or type(old) is not type(new) or id(old) in used:
            return new
        used.add(id(old))
        if isinstance(old, dict):
            self._refill(old, new, used)
        elif type(old) in SEQUENCES:
            items = [self._filled(*pair, used) for pair in zip(old, new, strict=False)] + list(
                new[len(old) :]
            )
            if isinstance(old, tuple):
                return tuple(items)
            old[:] = items
        elif (
            isinstance(old, np.ndarray)
            and old.dtype.kind in NUMBERS
            and old.flags.owndata
            and old.flags.writeable
        ):
            np.copyto(old, new)
        elif isinstance(old, Tensor) and old._base is None and 0 not in old.stride():
            old.detach().copy_(new)
        else:
            return new
        return old


def same(one: Tensor, other: Tensor) -> bool:
    """Return whether two tensors have equal shapes and values, counting NaN as equal to NaN."""
    return one.shape == other.shape and bool(((one == other) | (one.isnan() & other.isnan())).all())


def _shapes(tensors: Mapping[str, Tensor]) -> dict[str, str]:
    return {key: f"{tensor.dtype} {list(tensor.shape)}" for key, tensor in tensors.items()}


def _part(key: str, tensor: Tensor, seen: set[int]) -> Part:
    """Describe ``tensor`` as a part of the state. It is copied if it shares memory with another part, because
    the two may differ in a state that is installed later."""
    shard = local(tensor)
    if shard.data_ptr() in seen or not shard.is_contiguous():
        tensor = tensor.detach().clone(memory_format=torch.contiguous_format)
    seen.add(shard.data_ptr())
    return Part(key, ("state", key) if isinstance(tensor, DTensor) else (PER_RANK, "state", key), tensor)


def _mapped(value: Any, key: str, leaf: Callable[[str, Any], Any]) -> Any:
    """Return a copy of nested dicts, lists and tuples, with ``leaf`` applied to everything else."""
    if isinstance(value, dict):
        copy = value.copy()
        for name, item in value.items():
            copy[name] = _mapped(item, f"{key}.{name}", leaf)
        return copy
    if type(value) in SEQUENCES:
        return type(value)(_mapped(item, f"{key}[{index}]", leaf) for index, item in enumerate(value))
    return leaf(key, value)
