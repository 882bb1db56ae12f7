"""The arguments of one call of an operator."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgspec
import torch
from torch import Generator, Tensor, get_default_dtype


class Call(msgspec.Struct, gc=False):
    """Holds an operator's arguments as the dispatcher passes them. Tensors may be inside lists, and arguments
    that have their default value may be missing."""

    args: Sequence[Any]
    kwargs: dict[str, Any]

    def on(self, device: str, convert: Callable[[Tensor], Tensor]) -> Call:
        """Return this call for another device, with converted tensors and without a generator."""
        args, named = _moved(device, convert, self.args), self.kwargs
        return Call(args, named and dict(zip(named, _moved(device, convert, named.values()), strict=True)))

    def apply(self, function: Callable[..., Any]) -> Any:
        return function(*self.args, **self.kwargs)


def signature(
    args: Sequence[Any], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], list[Tensor], list[float]]:
    """Return a cache key for a call, and what the key leaves open: its tensors and its floats, in order."""
    key: list[Any] = [get_default_dtype(), *kwargs]
    tensors: list[Tensor] = []
    floats: list[float] = []
    _describe((*args, *kwargs.values()) if kwargs else args, key, tensors, floats)
    return tuple(key), tensors, floats


def _describe(values: Iterable[Any], key: list[Any], tensors: list[Tensor], floats: list[float]) -> None:
    for value in values:
        if (kind := type(value)) is Tensor or issubclass(kind, Tensor):
            key += value.shape, value.stride(), value.dtype, value.get_device()
            tensors.append(value)
        elif kind is float:
            key.append(kind)
            floats.append(value)
        elif kind is not list:
            key += kind, None if kind is Generator else value
        elif value and type(value[0]) is int:  # sizes or dimensions
            key.append((*value, *map(type, value)))
        else:
            key += kind, len(value)
            _describe(value, key, tensors, floats)


def _moved(device: str, convert: Callable[[Tensor], Tensor], values: Iterable[Any]) -> list[Any]:
    """Convert arguments. As a recursive closure, this would keep tensors until a garbage collection."""
    moved = []
    for value in values:
        if isinstance(value, Tensor):
            value = convert(value)
        elif (kind := type(value)) is list:
            value = _moved(device, convert, value)
        elif kind is torch.device:
            value = torch.device(device)
        moved.append(None if type(value) is Generator else value)
    return moved


def operator_named(namespace: str, name: str) -> Any:
    """Return the operator that the dispatcher calls ``add.Tensor``, or ``relu`` for a default overload."""
    packet, _, overload = name.partition(".")
    return getattr(getattr(getattr(torch.ops, namespace), packet), overload or "default")


def leaves(value: Any) -> list[Any]:
    """Flatten the nested tuples and lists of an argument or a result into one list."""
    if isinstance(value, (tuple, list)):
        return [leaf for item in value for leaf in leaves(item)]
    return [value]


def tensors_in(*values: Any) -> list[Tensor]:
    return [leaf for leaf in leaves(values) if isinstance(leaf, Tensor)]


def map_tensors(convert: Callable[[Tensor], Any], value: Any) -> Any:
    if isinstance(value, Tensor):
        return convert(value)
    if isinstance(value, tuple):
        return tuple(map_tensors(convert, item) for item in value)
    return [map_tensors(convert, item) for item in value] if isinstance(value, list) else value
