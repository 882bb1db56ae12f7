"""The arguments of one call of an operator."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import msgspec
import torch
from torch import Generator, Tensor, get_default_dtype


class Call(msgspec.Struct, gc=False):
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

    def signature(self, with_floats: bool) -> tuple[tuple[Any, ...], list[Tensor]]:
        """Return a cache key with all that the shapes of the results depend on, and the tensors in order."""
        key: list[Any] = [get_default_dtype()]
        tensors: list[Tensor] = []
        _describe(self.args, with_floats, key, tensors)
        if self.kwargs:
            _describe(self.kwargs.values(), with_floats, key, tensors)
            key += self.kwargs
        return tuple(key), tensors


def _describe(values: Iterable[Any], with_floats: bool, key: list[Any], tensors: list[Tensor]) -> None:
    for value in values:
        if isinstance(value, Tensor):
            key += value.shape, value.stride(), value.dtype, value.get_device()
            tensors.append(value)
        elif (kind := type(value)) is list:
            key += kind, len(value)
            _describe(value, with_floats, key, tensors)
        elif kind is Generator or (kind is float and not with_floats):
            key.append(kind)
        else:
            key += kind, value


def _moved(device: str, convert: Callable[[Tensor], Tensor], value: Any) -> Any:
    """Convert one argument. As a recursive closure, this would keep tensors until a garbage collection."""
    if isinstance(value, Tensor):
        return convert(value)
    if type(value) is list:
        return [_moved(device, convert, item) for item in value]
    if type(value) is torch.device:
        return torch.device(device)
    return None if type(value) is Generator else value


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
