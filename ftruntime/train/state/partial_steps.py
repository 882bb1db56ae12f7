"""Lets an optimizer step some of its parameters at a time. It skips those whose gradient is None."""

from collections.abc import Iterator, Sequence

from torch import Tensor


def in_turns(parts: Sequence[Sequence[Tensor]]) -> Iterator[int]:
    """Yield the index of each of ``parts`` while only its parameters have their gradients. None has one
    afterwards."""
    grads = {param: param.grad for part in parts for param in part}
    for param in grads:
        param.grad = None
    for index, part in enumerate(parts):
        for param in part:
            param.grad = grads[param]
        yield index
        for param in part:
            param.grad = None
