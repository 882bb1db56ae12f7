"""Chooses what stands for each tensor of a Trainer's state when it is fetched, saved and compared.

A tensor that has values stands for itself, and a larger one is represented by its tracked element
(``gpu/tracking.py``). That is a view of the tensor, so the shipped code reads and overwrites it.
"""

import zlib
from collections.abc import Iterator
from typing import Final

from torch import Tensor

from ftruntime.train.model.bucket_groups import WRAPPERS
from ftruntime.train.model.replica_collectives import distinct
from ftruntime.train.model.tensor_memory import local
from ftruntime.train.state.state_tensor import PER_RANK, Part
from ftruntime.train.state.trainee import TorchTrainee

from ..gpu import tracking
from ..gpu.machine import Machine

HOST_FACTOR: Final = 256  # times ``--compute-mib``: so much of the state in host memory travels whole


class TrackedState:
    """Tracks an element of each large tensor of ``trainee``. All ranks of a replica construct it together.

    large:  the names of the tensors that are large at any rank. Each rank stores its shard of them by itself
    """

    def __init__(self, machine: Machine, trainee: TorchTrainee) -> None:
        self._machine = machine
        self._content = content = trainee.content
        tracking.begin(machine)
        for param, name in content.param_names.items():  # or a mix-up of two tensors would not show
            shard = local(param)
            if type(shard) is Tensor and shard.is_floating_point() and not machine.access(shard).has_values:
                tracking.keep(machine, shard, tracking.FIRST_VALUE * (1 + zlib.crc32(name.encode()) / 2**32))
        content.commit()  # copies that a ``state_dict`` has made get the tracked elements of their originals
        on_host = sum(tensor.nbytes for tensor in trainee.tensors if tensor.is_cpu)
        self._host_is_large = not trainee.place.on_cpu and on_host > HOST_FACTOR * machine.compute_bytes
        self._own = {part.name for part in content.parts if self._is_large(local(part.tensor))}
        self.large = {name for held in distinct(sorted(self._own)) for name in held.value}
        every = trainee.model.named_parameters(remove_duplicate=False)
        tied = [WRAPPERS.sub("", name) for name, param in every if content.param_names[param] in self.large]
        content.stand_ins = dict.fromkeys([*self.large, *tied], self._stand_in)

    def _is_large(self, shard: Tensor) -> bool:
        if shard.is_cpu:
            return self._host_is_large and shard.nbytes > self._machine.compute_bytes
        tracking.keep(self._machine, shard)
        return not self._machine.access(shard).has_values

    def _stand_in(self, part: Part) -> Part:
        shard = local(part.tensor)
        stored = shard.as_strided((1,), (1,)) if part.name in self._own else shard
        return Part(part.name, (PER_RANK, "witnesses", part.name), stored)

    def unfollowed(self) -> Iterator[str]:
        """Track an element of each tensor that a change of the state has replaced, and yield the names
        of those that were written in a way that the mock could not follow."""
        for part in self._content.parts:
            shard = local(part.tensor)
            has_lost_values = self._is_large(shard) and part.name not in self._own
            if has_lost_values or not tracking.is_followed(self._machine, shard):
                yield part.name
