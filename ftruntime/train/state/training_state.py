"""Presents everything that training changes at one rank as bytes of a fixed size and order (design 3.1).

The order is: parameters, optimizer tensors, buffers, tensors of the script's objects, and one block of
serialised non-tensor ("plain") values. That block has the parameter groups' hyperparameters, the rest of each
object's state_dict and, after the first update, the optimizers' counters and the last update's statistics.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from ftruntime.protocol.errors import ConfigError
from ftruntime.system.memory import Bytes
from ftruntime.train.membership.failure_report import final_refusals
from ftruntime.train.model.bucket_groups import WRAPPERS, local
from ftruntime.train.model.tensor_memory import bytes_of, parameter_tensors

from .buffers import Buffers
from .json_values import from_json, is_json
from .objects import StateObject
from .optimizer_state import VALUES_NAME, OptimizerState
from .optimizers import Optimizers, options
from .plain_values import pack, unpack
from .state_tensor import PER_RANK, Part

VALUES: Final = "numbers of optimizer and schedulers"
LAST_UPDATE: Final = "the last update of the job"
VALUES_BYTES: Final = 64 << 10
RENAME: Final = "undo that, or give the object another name in state=, so that it begins anew"
OTHER_TENSORS: Final = "the optimizer's state, by replacing its tensors,"
KEEP_TENSORS: Final = "move each with `value.data = value.data.to(device)`, or give the Trainer offload=True"


class PlainValues(NamedTuple):
    """The decoded block of non-tensor values.

    numbers:  the hyperparameters of each parameter group
    states:   the values of each object, in the order of the objects
    """

    numbers: list[Any]
    states: list[Any]
    optimizer: Any
    last_update: Any

    @classmethod
    def of(cls, values: Bytes) -> PlainValues:
        content = values[4 : used_bytes(values)].tobytes()
        numbers, *states = from_json(content) if is_json(content) else map(unpack, unpack(content))
        last_update = states.pop() if states and _has(states[-1], LAST_UPDATE) else None
        optimizer = states.pop() if states and _has(states[-1], VALUES_NAME) else None
        return cls(numbers, states, optimizer, last_update)

    def packed(self) -> bytes:
        parts = [self.numbers, *self.states, *filter(None, [self.optimizer, self.last_update])]
        return _joined([pack(part, VALUES) for part in parts])


class State:
    """Holds one rank's parameters, optimizer state, buffers and script objects. Raises ConfigError.

    Only ``commit`` and ``installed`` change it, so other threads may read it while gradients are computed.

    trained:       the parameters that get gradients, in the order of the buckets
    outside:       names of the tensors outside the model that the optimizers update
    objects:       schedulers and the script's own objects, with their names
    values_bytes:  the bytes reserved for non-tensor values. The default is 64 KiB; if the initial values need
                   more, it is at least four times their size
    last_update:   the statistics (loss, norm and so on) of the update that led to this state, or None
    stand_ins:     by a tensor's name, returns what is copied and saved in its place; only for mock GPUs
    """

    def __init__(
        self,
        model: nn.Module,
        optimizers: Optimizers,
        trained: Sequence[nn.Parameter],
        outside: Mapping[Tensor, str],
        buffers: Buffers | None,
        objects: Sequence[tuple[str, Any]],
        values_bytes: int = 0,
    ) -> None:
        self._optimizers = optimizers
        self._outside = outside
        self.last_update: list[Any] | None = None
        self.stand_ins: Mapping[str, Callable[[Part], Part]] = {}
        self._buffers = buffers
        self.param_names = {param: WRAPPERS.sub("", name) for name, param in model.named_parameters()}
        self._params = [part for param, name in self.param_names.items() for part in _parts_of(name, param)]
        frozen = ((name, param) for param, name in self.param_names.items() if not param.requires_grad)
        self.frozen_paths = {part.path for pair in frozen for part in _parts_of(*pair)}
        self.optimizer = OptimizerState(optimizers, self.param_names, trained, outside)
        if buffers is not None:
            buffers.restore()  # a hook of the optimizer may have changed them in a trial step
        self._buffer_parts = [] if buffers is None else buffers.parts()
        self._addresses = {local(part.tensor).data_ptr() for part in self._params}
        self.objects = [StateObject(name, target) for name, target in objects]
        needed = len(self._packed()) + self.optimizer.expected_bytes
        room = values_bytes or (VALUES_BYTES if needed <= VALUES_BYTES else 4 << needed.bit_length())
        self.values = np.zeros(room, np.uint8)
        self._used = 0
        self.commit()

    @property
    def parts(self) -> list[Part]:
        own = [part for one in self.objects for part in one.parts]
        return [*self._params, *self.optimizer.parts, *self._buffer_parts, *own]

    @property
    def script_parts(self) -> list[Part]:
        """Those of ``parts`` that the script works with: parameters, and the tensors of its objects."""
        return [*self._params, *(part for one in self.objects for part in one.parts)]

    @property
    def stored(self) -> list[Part]:
        return [
            self.stand_ins[part.name](part) if part.name in self.stand_ins else part for part in self.parts
        ]

    @property
    def owners(self) -> list[Tensor | None]:
        """The parameter to which each of ``parts`` belongs, as its data or optimizer state, or else None."""
        params = [part.tensor if part.tensor in self.param_names else None for part in self._params]
        found = [*params, *self.optimizer.owners]
        return found + [None] * (len(self.parts) - len(found))

    def views(self) -> list[Any]:
        """Return the memory of each non-empty tensor, then of the serialised non-tensor values: memoryviews
        on the host, and byte tensors on a device."""
        flat = [bytes_of(part.tensor) for part in self.stored if local(part.tensor).numel()]
        return [
            *(part.numpy().data if part.device.type == "cpu" else part for part in flat),
            self.values.data,
        ]

    def names(self) -> list[str]:
        """Return a name for each of ``views``."""
        return [part.name for part in self.parts if local(part.tensor).numel()] + [VALUES]

    def value_parts(self) -> dict[str, bytes]:
        """Return the serialised non-tensor state by name, with one entry for each hyperparameter and stateful
        object, so that a comparison of replicas can report which entry differs."""
        found = {
            f"{key} of parameter group {index}": pack(value, key)
            for index, group in enumerate(self._numbers)
            for key, value in group.items()
        }
        return (
            found
            | {one.name: one.values for one in self.objects}
            | {VALUES_NAME: self.optimizer.values or b"\0"}
        )

    def _packed(self, with_last_update: bool = True) -> bytes:
        self._numbers = [options(group) for group in self._optimizers.param_groups]
        parts = [
            pack(self._numbers, "param_groups"),
            *(one.values for one in self.objects),
            self.optimizer.values,
        ]
        if with_last_update and self.last_update is not None:
            parts.append(pack({LAST_UPDATE: self.last_update}, LAST_UPDATE))
        return _joined(parts)

    def commit(self) -> None:
        """Record the current values of optimizers, buffers and script objects. Call it after each update."""
        self._follow()
        packed = self._packed()
        if len(packed) > len(self.values):  # a job of an earlier release has reserved no room for it
            packed = self._packed(with_last_update=False)
        if len(packed) > len(self.values):
            raise ConfigError(
                f"the state's plain values have grown to {len(packed)} bytes, and {len(self.values)} are "
                f"reserved: give the Trainer values_bytes={4 << len(packed).bit_length()} or more"
            )
        self.values[len(packed) : self._used] = 0
        self.values[: len(packed)] = np.frombuffer(packed, np.uint8)
        self._used = len(packed)

    def _follow(self) -> None:
        """Refresh the references to the state's tensors, which optimizers and objects may have replaced."""
        self.optimizer.commit()
        if self._buffers is not None:
            self._buffers.commit()
        self.accept_writes()

    def accept_writes(self) -> None:
        """Record the tensors' versions, so ``changed`` ignores past writes. The caller verifies their
        content."""
        seen = set(self._addresses)
        for one in self.objects:
            one.commit(seen)
        self._versions = [part.tensor._version for part in self._params]

    def installed(self) -> None:
        """Reload optimizers, buffers and script objects after a catch-up or restore has overwritten the
        state."""
        numbers, states, of_optimizer, last_update = PlainValues.of(self.values)
        self.last_update = last_update and last_update[LAST_UPDATE]
        groups = self._optimizers.param_groups
        with final_refusals():
            if len(numbers) != len(groups):
                raise ConfigError(
                    f"the checkpoint has {len(numbers)} parameter groups, and the script {len(groups)}: give "
                    "the Trainer the same optimizer"
                )
            if len(states) != len(self.objects):
                raise ConfigError(
                    f"the job has {len(states)} objects, and the script {[o.name for o in self.objects]}: "
                    "give the Trainer the same scheduler, state and kind of data"
                )
            for one, values in zip(self.objects, states, strict=True):
                try:
                    one.load(values)
                except KeyError as error:
                    raise ConfigError(
                        f"{one.name} needs the key {error}, which its stored values lack: {RENAME}"
                    ) from error
        self.optimizer.load(of_optimizer, numbers)
        if self._buffers is not None:
            self._buffers.restore()
        self._follow()
        self._numbers = [options(group) for group in groups]
        self._used = used_bytes(self.values)

    def is_written(self) -> bool:
        """Whether the tensors' versions show a write since the last update. It never calls the device."""
        versions = [part.tensor._version for part in self._params]
        return versions != self._versions or any(one.is_written() for one in self.objects)

    def live_tensors(self) -> list[Tensor]:
        """Return the tensors and gradients that the model and the optimizers have now, within an update."""
        groups = self._optimizers.param_groups
        values: list[Any] = [*(part.tensor for part in self._params), *self._outside]
        values += [param.grad for param in (*self.param_names, *self._outside)]
        values += [] if self._buffers is None else self._buffers.live()
        tables = [*groups, *(table for state in self._optimizers.states for table in state.values())]
        values += [value for table in tables if isinstance(table, dict) for value in table.values()]
        return [value for value in values if isinstance(value, Tensor)]

    def versions(self) -> object:
        """Return a value that changes with the model and the optimizers, except by writes through ``.data``.
        It does not wait for the device."""
        values = [value for group in self._optimizers.param_groups for value in group.values()]
        numbers = [repr(value) for value in values if isinstance(value, int | float | tuple)]
        tensors = [(id(one), one._version) for one in self.live_tensors()]
        return tensors, numbers, list(map(len, self._optimizers.states))

    def find_write(self) -> str:
        """Return the name of what the step's body has changed, or "". It may wait for the device."""
        if found := self.changed():
            return found[0]
        return "" if self._buffers is None else self._buffers.changed_constant()

    def changed(self, tensors_too: bool = True) -> tuple[str, str] | None:
        """Detect a change of the state outside an update. Return its description and a remedy, or None."""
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
            if tensors_too and part.tensor._version != version:
                return f"parameter {part.name}", remedy
        if self.optimizer.changed():
            if self.optimizer.has_other_tensors():
                return OTHER_TENSORS, f"{remedy}; to offload it during job.pause(), {KEEP_TENSORS}"
            return "the optimizer's state", remedy
        for one in self.objects:
            if name := one.changed(tensors_too):
                scheduler = isinstance(one.target, torch.optim.lr_scheduler.LRScheduler)
                return name, "remove scheduler.step() from the loop" if scheduler else remedy
        return None


def _parts_of(name: str, param: Tensor) -> list[Part]:
    """Return a parameter's tensors with their checkpoint paths. A quantised one has several, stored per
    rank."""
    return [
        Part(name + suffix, (PER_RANK, "model", name + suffix) if suffix else ("model", name), tensor)
        for suffix, tensor in parameter_tensors(param)
    ]


def used_bytes(values: Bytes) -> int:
    """Return how many bytes of the length-prefixed buffer ``values`` are in use, including the prefix."""
    return 4 + int.from_bytes(values[:4].tobytes(), "little")


def _joined(parts: list[bytes]) -> bytes:
    content = pack(list(filter(None, parts)), VALUES)
    return len(content).to_bytes(4, "little") + content


def _has(entry: Any, name: str) -> bool:
    return type(entry) is dict and name in entry
