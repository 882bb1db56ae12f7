"""Steps an optimizer bucket by bucket while a snapshot of the state is still being copied
(docs/driver.md)."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from ftruntime.train.model.bucket_groups import local


def by_parameter(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether the optimizer is known to treat each parameter independently, so that stepping buckets
    one by one gives the same bits.

    Step hooks rule that out: they would run once for each bucket, and only at ranks that are copying (!).
    """
    hooks = optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks
    return type(optimizer).__module__.startswith("torch.optim.") and not hooks


def give(params: Sequence[nn.Parameter], grads: Sequence[Tensor | None]) -> None:
    """Set the gradient of each of ``params``. An optimizer skips parameters whose gradient is None."""
    for param, grad in zip(params, grads, strict=True):
        param.grad = grad


def views_of(
    tensors: Sequence[Tensor],
    buckets: Sequence[Sequence[nn.Parameter]],
    states: Mapping[Tensor, dict[str, Any]],
) -> list[list[int]]:
    """Where in ``tensors`` each bucket's parameters are, and the optimizer's tensors of them."""
    places = {id(tensor): place for place, tensor in enumerate(tensors)}

    def of(param: nn.Parameter) -> list[Tensor]:
        state = states.get(param, {}).values()
        return [it for it in (param, *state) if isinstance(it, Tensor)]

    found = ([tensor for param in params for tensor in of(param)] for params in buckets)
    return [[places[id(tensor)] for tensor in bucket if local(tensor).numel()] for bucket in found]


class OverlappedStep:
    """Updates one bucket after the other, and first calls ``free`` for each view of the state that it
    changes."""

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        buckets: Sequence[Sequence[nn.Parameter]],
        views: Sequence[Sequence[int]],
        free: Callable[[int], None],
    ) -> None:
        self._optimizer = optimizer
        self._buckets = buckets
        self._views = views
        self._free = free

    def step(self) -> None:
        """Take one step of the optimizer on the parameters' present gradients."""
        grads = [[param.grad for param in params] for params in self._buckets]
        for params in self._buckets:
            give(params, [None] * len(params))
        for params, own, views in zip(self._buckets, grads, self._views, strict=True):
            for view in views:
                self._free(view)
            give(params, own)
            self._optimizer.step()
            give(params, [None] * len(params))
