"""Steps an optimizer bucket by bucket while a snapshot of the state is still being copied
(driver/README.md)."""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn


def give(params: Sequence[nn.Parameter], grads: Sequence[Tensor | None]) -> None:
    """Set the gradient of each of ``params``. An optimizer skips parameters whose gradient is None."""
    for param, grad in zip(params, grads, strict=True):
        param.grad = grad


class OverlappedStep:
    """Steps ``optimizer`` bucket by bucket while a snapshot of the state is being copied.

    ``views`` lists, for each bucket, the indices of the state tensors that its step changes. ``free(index)``
    waits until the snapshot has copied that tensor, so that the step may change it.
    """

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
