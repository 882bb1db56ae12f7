"""Includes schedulers, weight averages and the script's own objects in the replicated training state.

Each state_dict is split into tensors, which are copied like parameters, and the rest, which is serialised.
"""

from collections.abc import Callable, Iterator, Mapping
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
REBOUND: Final = "\0fthsdp rebound"  # among the plain values of a dict, the names in ``_rebound``
SEQUENCES: Final = (list, tuple)


class Stateful(Protocol):
    """The interface of an object that is saved with the training state. Its ``state_dict`` may hold numbers,
    strings, containers, and tensors or arrays of fixed shapes."""

    def state_dict(self) -> Mapping[str, Any]: ...

    def load_state_dict(self, state: Any, /) -> object: ...


class StateObject:
    """Records what ``target``, a ``Stateful`` or a dict, held after the last update. Raises ConfigError.

    values:  its non-tensor values, serialised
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
        # The script may refer to what a dict holds at first, so that is restored in place. Where an update
        # has put another object, the first may be a constant of the script, and must stay as it is (!).
        self._first = dict(_mutables(target, name)) if isinstance(target, dict) else {}
        self._rebound = set[str]()
        self._shapes = _shapes(self._split()[1])
        self.commit(set())

    def _split(self) -> tuple[bytes, dict[str, Tensor]]:
        tensors: dict[str, Tensor] = {}

        def take(key: str, value: Any) -> Any:
            if isinstance(value, Tensor):
                tensors[key] = value
                return TENSOR
            if isinstance(value, np.ndarray) and value.dtype.kind in "biufc":
                tensors[key] = torch.from_numpy(value.copy())  # it has no version that would show a change
                return ARRAY
            return value

        content = self.target if isinstance(self.target, dict) else self.target.state_dict()
        values = _mapped(content, self.name, take)
        if self._rebound:
            values[REBOUND] = sorted(self._rebound)
        return pack(values, self.name), tensors

    def commit(self, seen: set[int]) -> None:
        """Record the current values and tensors of the tracked object after an update. ``seen`` holds the
        addresses of the state's other tensors, and this object's addresses are added to it."""
        if self._first.keys() - self._rebound:
            now = dict(_mutables(self.target, self.name))
            self._rebound |= {key for key, first in self._first.items() if now.get(key) is not first}
        self.values, tensors = self._split()
        if (shapes := _shapes(tensors)) != self._shapes:
            key = min(key for key, _ in shapes.items() ^ self._shapes.items())
            raise ConfigError(
                f"{key} was {self._shapes.get(key, 'no tensor')} and is {shapes.get(key, 'no tensor')}: "
                "give every tensor of the state its final shape before the Trainer is made"
            )
        self._read = {key: (tensor, tensor._version) for key, tensor in tensors.items()}
        self.parts = [_part(key, tensors[key], seen) for key in self._shapes]

    @property
    def originals(self) -> list[Tensor]:
        """The tracked object's own tensors at the last ``commit``; ``parts`` may hold copies of them."""
        return [tensor for tensor, _ in self._read.values()]

    def original(self, key: str) -> Tensor:
        return self._read[key][0]

    def is_written(self) -> bool:
        """Whether a tensor has another version than at ``commit``. It runs none of the object's code."""
        return any(tensor._version != version for tensor, version in self._read.values())

    def look(self) -> tuple[bytes, object]:
        """Return the object's plain values as they are now, and the addresses and versions of its tensors."""
        values, tensors = self._split()
        return values, [(local(tensor).data_ptr(), tensor._version) for tensor in tensors.values()]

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
        """Load the non-tensor ``values`` and the tensors in ``parts`` into the tracked object. Call it after
        a catch-up or a checkpoint has overwritten those tensors."""
        tensors = {part.name: part.tensor for part in self.parts}

        def put(key: str, value: Any) -> Any:
            if value == ARRAY:
                return tensors[key].numpy()
            return tensors[key] if value == TENSOR else value

        content = _mapped(values, self.name, put)
        if isinstance(self.target, dict):
            self._rebound = set(content.pop(REBOUND, ()))
            items = {key: self._filled(f"{self.name}.{key}", item) for key, item in content.items()}
            self.target.clear()
            self.target.update(items)
        else:
            self.target.load_state_dict(content)

    def _filled(self, key: str, new: Any) -> Any:
        """Copy the loaded value ``new`` into the object that was originally at ``key``, and return that
        object. Loading in place keeps the script's references to the object valid.

        Returns ``new`` itself if there is no such object, or if an update has replaced the object.
        """
        if isinstance(new, dict):
            for name, item in new.items():
                new[name] = self._filled(f"{key}.{name}", item)
        elif type(new) in SEQUENCES:
            new = type(new)(self._filled(f"{key}[{index}]", item) for index, item in enumerate(new))
        first = self._first.get(key)
        if first is None or key in self._rebound or not isinstance(first, type(new)):
            return new
        if isinstance(first, dict):
            first.clear()  # the order of the keys is part of the state
            first.update(new)
        elif isinstance(first, Tensor):
            first.detach().copy_(new)
        else:
            first[... if isinstance(first, np.ndarray) else slice(None)] = new
        return first


def _mutables(value: Any, key: str) -> Iterator[tuple[str, Any]]:
    """Yield (path, object) for each nested dict, list, writable array and non-contiguous tensor in
    ``value``."""
    if isinstance(value, dict):
        items = [(f"{key}.{name}", item) for name, item in value.items()]
    else:
        items = [(f"{key}[{index}]", item) for index, item in enumerate(value)]
    for name, item in items:
        if isinstance(item, dict) or type(item) in SEQUENCES:
            yield from _mutables(item, name)
        is_array = isinstance(item, np.ndarray) and item.flags.writeable
        is_copied = isinstance(item, Tensor) and not local(item).is_contiguous() and 0 not in item.stride()
        if isinstance(item, dict | list) or is_array or is_copied:
            yield name, item


def tensor_keys(values: Any) -> set[str]:
    """Return where an object's plain ``values`` stand for tensors, as what follows its name in a key."""
    keys: set[str] = set()

    def note(key: str, value: Any) -> None:
        if value in (TENSOR, ARRAY):
            keys.add(key)

    _mapped(values, "", note)
    return keys


def same(one: Tensor, other: Tensor) -> bool:
    """Return whether two tensors have equal shapes and values, counting NaN as equal to NaN."""
    return one.shape == other.shape and bool(((one == other) | (one.isnan() & other.isnan())).all())


def _shapes(tensors: Mapping[str, Tensor]) -> dict[str, str]:
    return {key: f"{tensor.dtype} {list(tensor.shape)}" for key, tensor in tensors.items()}


def _part(key: str, tensor: Tensor, seen: set[int]) -> Part:
    """Return a ``Part`` that holds ``tensor``, its name and its path in a checkpoint.

    The tensor is copied if it is not contiguous. It is also copied if it shares memory with another tensor of
    the state, whose addresses are in ``seen``: a state that is loaded later may give the two different
    values.
    """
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
