"""The arguments of one call of an operator."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor


class Call(NamedTuple):
    """Holds an operator's arguments as the dispatcher passes them. Tensors may be inside lists, and arguments
    that have their default value may be missing."""

    args: tuple[Any, ...]
    kwargs: dict[str, Any]

    def on(self, device: str, convert: Callable[[Tensor], Tensor]) -> Call:
        """Return this call for another device, with converted tensors and without a generator."""
        moved = partial(_moved, device, convert)
        return Call(tuple(map(moved, self.args)), {k: moved(v) for k, v in self.kwargs.items()})

    def apply(self, function: Callable[..., Any]) -> Any:
        return function(*self.args, **self.kwargs)

    def signature(self, with_floats: bool) -> tuple[Any, ...]:
        """Return a cache key with everything that the shapes of the results can depend on."""

        def described(value: Any) -> Any:
            kind = type(value)
            if isinstance(value, Tensor):
                return value.shape, value.stride(), value.dtype
            if kind is list:
                return tuple(map(described, value))
            return kind if kind is torch.Generator or (kind is float and not with_floats) else (kind, value)

        values = map(described, (*self.args, *self.kwargs.values()))
        return *values, *self.kwargs, torch.get_default_dtype()


def _moved(device: str, convert: Callable[[Tensor], Tensor], value: Any) -> Any:
    """Convert one argument. As a recursive closure, this would keep tensors until a garbage collection."""
    if isinstance(value, Tensor):
        return convert(value)
    if type(value) is list:
        return [_moved(device, convert, item) for item in value]
    if type(value) is torch.device:
        return torch.device(device)
    return None if type(value) is torch.Generator else value


def operator_named(namespace: str, name: str) -> Any:
    """Return the operator that the dispatcher calls ``add.Tensor``, or ``relu`` for a default overload."""
    packet, _, overload = name.partition(".")
    return getattr(getattr(getattr(torch.ops, namespace), packet), overload or "default")


def leaves(value: Any) -> list[Any]:
    """Flatten the nested tuples and lists of an argument or a result into one list."""
    if isinstance(value, tuple | list):
        return [leaf for item in value for leaf in leaves(item)]
    return [value]


def map_tensors(convert: Callable[[Tensor], Any], value: Any) -> Any:
    if isinstance(value, Tensor):
        return convert(value)
    if isinstance(value, tuple):
        return tuple(map_tensors(convert, item) for item in value)
    return [map_tensors(convert, item) for item in value] if isinstance(value, list) else value
