"""Keeps an optimizer's state in host memory, and brings it to the device for each step (driver/README.md).

Between steps each tensor is in a host buffer, its *home*, where donors and checkpoints read it. A step
updates one bucket after the other. Meanwhile a copy queue moves the next bucket's state to the device, and
the previous bucket's state back to the host. The device thus holds the state of three buckets at most.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from ftruntime.train.model.bucket_groups import local
from ftruntime.train.model.copy_lanes import Copied, CopyQueue, Pairs

from .partial_steps import in_turns

State = list[tuple[Tensor, str, Tensor]]  # a parameter, a key of its state, and the tensor


@dataclass(eq=False)
class Offload:
    """Steps ``optimizer`` bucket by bucket, with the same bits as one step of all parameters.

    The optimizer must treat each parameter independently, as all of torch's do except LBFGS.

    buckets:  the parameters of each bucket
    homes:    a host buffer for each state tensor that the optimizer has or will create
    """

    optimizer: torch.optim.Optimizer
    buckets: Sequence[Sequence[nn.Parameter]]
    queue: CopyQueue
    homes: Mapping[Tensor, Mapping[str, Tensor]]

    def __post_init__(self) -> None:
        for bucket in range(len(self.buckets)):
            self._use(self._at_home(bucket))
        self._here: dict[int, tuple[State, Copied]] = {}  # state that is on the device, or on its way there
        self._leaving: deque[tuple[State, Copied]] = deque()  # state that is on its way home

    def _at_home(self, bucket: int) -> State:
        """Return the host copies of the state that the optimizer has so far for ``bucket``."""
        return [
            (param, key, home)
            for param in self.buckets[bucket]
            for key, home in self.homes.get(param, {}).items()
            if torch.is_tensor(self.optimizer.state.get(param, {}).get(key))
        ]

    def prefetch(self, bucket: int = 0) -> None:
        """Start copying the state of ``bucket`` to the device."""
        if bucket < len(self.buckets) and bucket not in self._here:
            home = self._at_home(bucket)
            here = [(p, key, torch.empty_like(value, device=p.device)) for p, key, value in home]
            self._here[bucket] = here, self.queue.copy(_pairs(here, home))

    def settle(self) -> None:
        """Wait until all state is back in host memory, where it may be read or replaced."""
        for _, gone in tuple(self._leaving):
            gone.wait()
        self._leaving.clear()

    def forget(self) -> None:
        """Drop what was prefetched, because the state in host memory was replaced."""
        for _, arrived in self._here.values():
            arrived.before_next()
        self._here.clear()

    def step(self) -> None:
        """Take one step on the parameters' present gradients. Only ``settle`` waits for the device."""
        for bucket in in_turns(self.buckets):
            self.prefetch(bucket)
            here, arrived = self._here.pop(bucket)
            arrived.before_next()
            self._free_but_one()
            self.prefetch(bucket + 1)
            self._use(here)
            self.optimizer.step()
            home = self._at_home(bucket)
            new = [(param, key, self.optimizer.state[param][key]) for param, key, _ in home]
            self._use(home)
            self._leaving.append((new, self.queue.copy(_pairs(home, new))))

    def _free_but_one(self) -> None:
        """Free the device memory of the buckets whose optimizer state is being copied to the host, except for
        the newest such bucket. Later work on the device first waits until those copies are complete."""
        while len(self._leaving) > 1:
            self._leaving[0][1].before_next()
            self._leaving.popleft()

    def _use(self, state: State) -> None:
        for param, key, value in state:
            self.optimizer.state[param][key] = value


def _pairs(targets: State, sources: State) -> Pairs:
    return [(local(t), local(s)) for (_, _, t), (_, _, s) in zip(targets, sources, strict=True)]
