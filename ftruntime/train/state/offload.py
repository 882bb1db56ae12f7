"""Optimizer state that lies apart from the parameters, and is there when a step needs it (docs/driver.md).

Between steps the optimizer's tensors are at *home*, in memory of the host, where donors and checkpoints read
them. A step updates the parameters of one bucket after the other. Meanwhile a lane brings the state of the
next one and takes that of the last one home: the device holds the state of three at most.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

import torch
from torch import Tensor, nn

from ftruntime.train.model.bucket_groups import local
from ftruntime.train.model.copy_lanes import Copied, CopyQueue, Pairs

from .overlapped_step import give

State = list[tuple[nn.Parameter, str, Tensor]]  # whose, under which key, and the tensor


class Offload:
    """Steps ``optimizer`` bucket by bucket; ``buckets`` has the parameters of each.

    The optimizer must treat each parameter by itself, as those of torch.optim but LBFGS do, and must have its
    state already. The bits are those of one step of all.
    """

    def __init__(
        self, optimizer: torch.optim.Optimizer, buckets: Sequence[Sequence[nn.Parameter]], lane: CopyQueue
    ) -> None:
        self._optimizer = optimizer
        self._buckets = buckets
        self._lane = lane
        self._home = [
            [(param, key, lane.home(value)) for param, key, value in self._state_of(params)]
            for params in buckets
        ]
        for home in self._home:
            self._use(home)
        self._here: dict[int, tuple[State, Copied]] = {}  # what is on the device, or comes
        self._leaving: deque[tuple[State, Copied]] = deque()  # what is on the device, and goes home

    def _state_of(self, params: Sequence[nn.Parameter]) -> State:
        """What lies beside the parameters: optimizers keep some numbers of their own on the host."""
        states = ((param, self._optimizer.state.get(param, {})) for param in params)
        return [
            (param, key, value)
            for param, state in states
            for key, value in state.items()
            if torch.is_tensor(value) and value.device == param.device
        ]

    def prefetch(self, bucket: int = 0) -> None:
        """Begin to bring the state of ``bucket``: of the first one while its gradients are still reduced."""
        if bucket < len(self._buckets) and bucket not in self._here:
            home = self._home[bucket]
            here = [(p, key, torch.empty_like(value, device=p.device)) for p, key, value in home]
            self._here[bucket] = here, self._lane.copy(_pairs(here, home))

    def settle(self) -> None:
        """Return when all state is at home: the host may read it, or replace it."""
        for _, gone in tuple(self._leaving):
            gone.wait()
        self._leaving.clear()

    def forget(self) -> None:
        """The state at home was replaced: what was brought is of no use."""
        for _, arrived in self._here.values():
            arrived.before_next()
        self._here.clear()

    def step(self) -> None:
        """One step of the optimizer on the gradients that the parameters have. No thread waits for a GPU;
        ``settle`` does."""
        grads = [[param.grad for param in params] for params in self._buckets]
        for params in self._buckets:
            give(params, [None] * len(params))
        for bucket in range(len(self._buckets)):
            self._update(bucket, grads[bucket])

    def _update(self, bucket: int, grads: Sequence[Tensor | None]) -> None:
        """Step the parameters of ``bucket``, and have their state taken home."""
        self.prefetch(bucket)
        here, arrived = self._here.pop(bucket)
        arrived.before_next()
        self._free_but_one()
        self.prefetch(bucket + 1)
        give(self._buckets[bucket], grads)
        self._use(here)
        self._optimizer.step()
        new = self._state_of(self._buckets[bucket])
        self._use(self._home[bucket])
        give(self._buckets[bucket], [None] * len(grads))
        self._leaving.append((new, self._lane.copy(_pairs(self._home[bucket], new))))

    def _free_but_one(self) -> None:
        """Memory that the lane still reads may be let go of when whatever gets it next comes after that."""
        while len(self._leaving) > 1:
            self._leaving[0][1].before_next()
            self._leaving.popleft()

    def _use(self, state: State) -> None:
        for param, key, value in state:
            self._optimizer.state[param][key] = value


def _pairs(targets: State, sources: State) -> Pairs:
    return [(local(t), local(s)) for (_, _, t), (_, _, s) in zip(targets, sources, strict=True)]
