"""Everything that training changes at one rank, as bytes of a fixed size and order (design 3.1).

In order: parameters, tensors of the optimizers, buffers, tensors of the script's objects, and one block of
plain values. That block has the numbers of the parameter groups, and the rest of each object's state_dict.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn

from ftruntime.memory import Bytes
from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model.bucket_groups import WRAPPERS, local

from .buffers import Buffers
from .json_values import from_json, is_json
from .objects import StateObject
from .optimizers import Optimizers, options, set_options
from .plain_values import pack, unpack
from .state_tensor import Part

VALUES: Final = "numbers of optimizer and schedulers"
VALUES_BYTES: Final = 64 << 10


class State:
    """Only ``commit`` and ``installed`` change it, so other threads may read it during a step's body.

    trained:       parameters, in the order of the buckets
    objects:       names, with what ``StateObject`` takes
    values_bytes:  room for plain values; 0: 64 KiB, or four times what they need at the start if that is more
    Raises ConfigError.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizers: Optimizers,
        trained: Sequence[nn.Parameter],
        buffers: Buffers | None,
        objects: Sequence[tuple[str, Any]],
        values_bytes: int = 0,
    ) -> None:
        self._optimizers = optimizers
        self._trained = trained
        self._buffers = buffers
        self.param_names = {param: WRAPPERS.sub("", name) for name, param in model.named_parameters()}
        self._params = [Part(name, ("model", name), param) for param, name in self.param_names.items()]
        self._buffer_parts = [] if buffers is None else buffers.parts()
        self._addresses = {local(param).data_ptr() for param in self.param_names}
        self._moments = self._optimizer_parts()
        self.objects = [StateObject(name, target) for name, target in objects]
        needed = len(self._packed())
        room = values_bytes or (VALUES_BYTES if needed <= VALUES_BYTES else 4 << needed.bit_length())
        self.values = np.zeros(room, np.uint8)
        self._used = 0
        self.commit()

    @property
    def parts(self) -> list[Part]:
        own = [part for one in self.objects for part in one.parts]
        return [*self._params, *self._moments, *self._buffer_parts, *own]

    def _optimizer_parts(self) -> list[Part]:
        states = self._optimizers.state
        named = ((self.param_names[param], states.get(param, {})) for param in self._trained)
        return [
            Part(f"{key} of {name}", ("optimizer", "state", name, key), state[key])
            for name, state in named
            for key in sorted(state)
            if isinstance(state[key], Tensor)
        ]

    def views(self) -> list[Any]:
        """The bytes of each part that has any, and of the plain values. On the host they are memoryviews."""
        shards = (local(part.tensor) for part in self.parts)
        flat = [shard.view(-1).view(torch.uint8) for shard in shards if shard.numel()]
        return [
            *(part.numpy().data if part.device.type == "cpu" else part for part in flat),
            self.values.data,
        ]

    def names(self) -> list[str]:
        """Of ``views``."""
        return [part.name for part in self.parts if local(part.tensor).numel()] + [VALUES]

    def value_parts(self) -> dict[str, bytes]:
        """The plain values in small parts, so that a comparison can name the one that differs."""
        found = {
            f"{key} of parameter group {index}": pack(value, key)
            for index, group in enumerate(self._numbers)
            for key, value in group.items()
        }
        return found | {one.name: one.values for one in self.objects}

    def _packed(self) -> bytes:
        self._numbers = [options(group) for group in self._optimizers.param_groups]
        content = pack([pack(self._numbers, "param_groups"), *(one.values for one in self.objects)], VALUES)
        return len(content).to_bytes(4, "little") + content

    def commit(self) -> None:
        """After an update: what the script's objects hold now is the state."""
        self._follow()
        packed = self._packed()
        if len(packed) > len(self.values):
            raise ConfigError(
                f"the state's plain values have grown to {len(packed)} bytes, and {len(self.values)} are "
                f"reserved: give the Trainer values_bytes={4 << len(packed).bit_length()} or more"
            )
        self.values[len(packed) : self._used] = 0
        self.values[: len(packed)] = np.frombuffer(packed, np.uint8)
        self._used = len(packed)

    def _follow(self) -> None:
        """Optimizers and objects may replace a tensor instead of changing it."""
        moments = self._optimizer_parts()
        if _identities(moments) != _identities(self._moments):
            then, now = (
                {(p.name, p.tensor.shape, p.tensor.dtype) for p in x} for x in (self._moments, moments)
            )
            if then != now:
                raise ConfigError(
                    f"the optimizer's {min(name for name, *_ in then ^ now)} is not as its first step made "
                    "it: have that step make all state, with its final shape and type"
                )
            self._moments = moments
        if self._buffers is not None:
            self._buffers.commit()
        seen = set(self._addresses)
        for one in self.objects:
            one.commit(seen)
        self._versions = [part.tensor._version for part in self._params]

    def installed(self) -> None:
        """The bytes were replaced: give them to the script's objects."""
        numbers, *states = unpack_values(self.values)
        groups = self._optimizers.param_groups
        if (len(numbers), len(states)) != (len(groups), len(self.objects)):
            raise ConfigError(
                f"the checkpoint has {len(numbers)} parameter groups and {len(states)} objects, the script "
                f"{len(groups)} and {len(self.objects)}: give the Trainer the same optimizer, scheduler, "
                "state and kind of data"
            )
        for one, values in zip(self.objects, states, strict=True):
            one.load(values)
        for group, given in zip(groups, numbers, strict=True):
            set_options(group, given)
        if self._buffers is not None:
            self._buffers.restore()
        self._follow()
        self._numbers = [options(group) for group in groups]
        self._used = used_bytes(self.values)

    def changed(self) -> tuple[str, str] | None:
        """What the script has changed outside an update, and what it should do instead."""
        groups = self._optimizers.param_groups
        if len(groups) != len(self._numbers):
            return "the number of parameter groups", "add all groups before the Trainer is made"
        for index, (group, then) in enumerate(zip(groups, self._numbers, strict=True)):
            for key, now in options(group).items():
                if now != then.get(key):
                    remedy = "lr=function of the step, or scheduler=" if key == "lr" else "before_update="
                    what = f"{key} of parameter group {index} ({then.get(key)} to {now})"
                    return what, f"remove that line and give the Trainer {remedy}"
        remedy = "do that in after_update=, or before the Trainer is made"
        for part, version in zip(self._params, self._versions, strict=True):
            if part.tensor._version != version:
                return f"parameter {part.name}", remedy
        if _identities(self._optimizer_parts()) != _identities(self._moments):
            return "the optimizer's state", remedy
        for one in self.objects:
            if name := one.changed():
                scheduler = isinstance(one.target, torch.optim.lr_scheduler.LRScheduler)
                return name, "remove scheduler.step() from the loop" if scheduler else remedy
        return None


def _identities(parts: Sequence[Part]) -> list[int]:
    return [id(part.tensor) for part in parts]


def used_bytes(values: Bytes) -> int:
    """Of a block of plain values."""
    return 4 + int.from_bytes(values[:4].tobytes(), "little")


def unpack_values(values: Bytes) -> list[Any]:
    """The numbers of all parameter groups, followed by the plain values of each object."""
    content = values[4 : used_bytes(values)].tobytes()
    return from_json(content) if is_json(content) else [unpack(part) for part in unpack(content)]
