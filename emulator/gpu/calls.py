"""The arguments of one call of an operator."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from itertools import compress
from operator import attrgetter
from typing import Any

import msgspec
import torch
from torch import Generator, Tensor, get_default_dtype

MAX_FORMS = 4096
_DESCRIBE = attrgetter("shape", "dtype", "device")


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
    args: tuple[Any, ...], kwargs: dict[str, Any], with_floats: bool
) -> tuple[tuple[Any, ...], list[Tensor]]:
    """Return a cache key with all that the shapes of a call's results depend on, and its tensors in order."""
    values: Sequence[Any] = (*args, *kwargs.values()) if kwargs else args
    while list in (kinds := (*map(type, values),)):
        values = [leaf for each in values for leaf in ((len(each), *each) if type(each) is list else (each,))]
    are_tensors, are_keys = _roles(kinds, with_floats)
    tensors = [*compress(values, are_tensors)]
    layouts = *map(_DESCRIBE, tensors), *map(Tensor.stride, tensors)
    return (get_default_dtype(), kinds, layouts, *kwargs, *compress(values, are_keys)), tensors


@lru_cache(MAX_FORMS)
def _roles(kinds: tuple[type, ...], with_floats: bool) -> tuple[list[bool], list[bool]]:
    """Return for each argument whether it is a tensor, and whether its value belongs into the key."""
    unkeyed = (Tensor, Generator) if with_floats else (Tensor, Generator, float)
    return [issubclass(kind, Tensor) for kind in kinds], [not issubclass(kind, unkeyed) for kind in kinds]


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


def map_tensors(convert: Callable[[Tensor], Any], value: Any) -> Any:
    if isinstance(value, Tensor):
        return convert(value)
    if isinstance(value, tuple):
        return tuple(map_tensors(convert, item) for item in value)
    return [map_tensors(convert, item) for item in value] if isinstance(value, list) else value
