"""Converts nested Python values to a serialisable form, an *outline*, with indices in place of tensors.

An outline is a scalar, a string, or a list that begins with a type tag. The caller numbers the tensors.
Objects that every process creates itself, such as parameters, types and functions, are called *constants*.
They are also stored as indices, so all processes must register them in the same order.
"""

import copy
import enum
import random
from collections import deque
from collections.abc import Callable, Hashable, Iterator
from types import BuiltinFunctionType, FunctionType
from typing import Any, Final, TypeAlias

import numpy as np
import torch
from torch import Tensor

from .plain_values import PLAIN

TENSOR, CONSTANT, ADDRESS, LIST, TUPLE, DEQUE, DICT, NUMPY, ARRAY, RANDOM, GENERATOR = range(11)
IMMUTABLE: Final = (torch.dtype, torch.device, torch.Size, enum.Enum, type, FunctionType, BuiltinFunctionType)

Outline: TypeAlias = Any
TensorNumber: TypeAlias = Callable[[str, Tensor], int]


def tensors_in(outline: Outline, place: tuple[Any, ...] = ()) -> Iterator[tuple[tuple[Any, ...], list[int]]]:
    """Yield each ``[TENSOR, number]`` in ``outline``, after the keys and indices that lead to it."""
    if type(outline) is not list:
        return
    if outline[0] == TENSOR:
        yield place, outline
    elif outline[0] == DICT:
        for key, item in zip(outline[2::2], outline[3::2], strict=True):
            yield from tensors_in(item, (*place, repr(key)))
    elif outline[0] in (LIST, TUPLE, DEQUE):
        for at, item in enumerate(outline):
            yield from tensors_in(item, (*place, at))


class NoOutline(Exception):
    """Raised for a value that cannot be serialised. The arguments are its path and the value."""


class Outliner:
    """Converts nested Python values to serialisable descriptions (outlines) and back.

    accepts:  decides whether an unknown object is added to ``constants`` and described by its index there
    """

    def __init__(self) -> None:
        self.constants: list[Any] = []
        self.accepts: Callable[[Any], bool] = lambda value: False
        self._numbers: dict[Hashable, int] = {}
        self._labels: dict[int, str] = {}  # of parameters, by their id()

    def add_parameter(self, param: Tensor, name: str) -> None:
        """Register ``param``, so that references to it or to its ``id()``, as in dict keys, can be
        serialised."""
        self._labels[id(param)] = name
        self._add(id(param), param)

    def forget(self, tensor: Tensor) -> None:
        """Unregister ``tensor`` from ``constants``, so that it is serialised as changing state from now
        on."""
        self.constants[self._numbers.pop(id(tensor))] = None

    def _add(self, key: Hashable, value: Any) -> int:
        self._numbers[key] = len(self.constants)
        self.constants.append(value)
        return self._numbers[key]

    def _constant(self, key: Hashable, value: Any, path: str) -> int:
        if key in self._numbers:
            return self._numbers[key]
        if not self.accepts(value):
            raise NoOutline(path, value)
        return self._add(key, value)

    def label(self, key: Any) -> str:
        """Return a name for the key of a dict that is the same in every process."""
        return self._labels.get(key if type(key) is int else id(key)) or str(key)

    def outline(self, value: Any, path: str, number_of: TensorNumber) -> Outline:
        """Return ``value`` in serialisable form, each tensor as ``number_of(path, tensor)``. Raises
        NoOutline."""
        kind = type(value)
        if kind in PLAIN:
            return [ADDRESS, self._numbers[value]] if kind is int and value in self._labels else value
        if isinstance(value, Tensor) and id(value) not in self._numbers and not self.accepts(value):
            return [TENSOR, number_of(path, value)]
        if kind in (list, tuple, deque):
            head = [LIST] if kind is list else [TUPLE] if kind is tuple else [DEQUE, value.maxlen]
            return head + [self.outline(item, f"{path}.{at}", number_of) for at, item in enumerate(value)]
        if isinstance(value, dict):
            found = [DICT, None if kind is dict else self._empty_like(value, path)]
            for key, item in value.items():
                inside = f"{path}.{self.label(key)}"
                found += [self.outline(key, inside, number_of), self.outline(item, inside, number_of)]
            return found
        return self._other(value, path, number_of)

    def _empty_like(self, value: dict[Any, Any], path: str) -> int:
        key = (type(value), getattr(value, "default_factory", None))
        if key not in self._numbers:
            self._constant(key, type(value), path)
            self.constants[-1] = copy.copy(value)
            self.constants[-1].clear()
        return self._numbers[key]

    def _other(self, value: Any, path: str, number_of: TensorNumber) -> Outline:
        if isinstance(value, np.generic | np.ndarray) and value.dtype.kind in "biufc":
            tag = NUMPY if isinstance(value, np.generic) else ARRAY
            return [tag, value.dtype.str, list(value.shape), value.tobytes()]
        if type(value) is random.Random:
            return [RANDOM, self.outline(value.getstate(), path, number_of)]
        if isinstance(value, torch.Generator):
            return [GENERATOR, value.device.type, value.get_state().numpy().tobytes()]
        key = (type(value), value) if isinstance(value, IMMUTABLE) else id(value)
        return [CONSTANT, self._constant(key, value, path)]

    def value(self, outline: Outline, tensor_of: Callable[[int], Tensor]) -> Any:
        """Rebuild the value that ``outline`` describes. ``tensor_of`` looks a tensor up by its number."""
        if type(outline) is not list:
            return outline
        tag, *rest = outline
        if tag == TENSOR:
            return tensor_of(rest[0])
        if tag in (CONSTANT, ADDRESS):
            return self.constants[rest[0]] if tag == CONSTANT else id(self.constants[rest[0]])
        if tag in (NUMPY, ARRAY):
            array = np.frombuffer(rest[2], rest[0]).reshape(rest[1]).copy()
            return array[()] if tag == NUMPY else array
        if tag == GENERATOR:
            return torch.Generator(rest[0]).set_state(torch.frombuffer(bytearray(rest[1]), dtype=torch.uint8))
        items = [self.value(item, tensor_of) for item in rest]
        if tag == DICT:
            found = {} if items[0] is None else copy.copy(self.constants[items[0]])
            for key, item in zip(items[1::2], items[2::2], strict=True):
                found[key] = item
            return found
        if tag == RANDOM:
            generator = random.Random()
            generator.setstate(items[0])
            return generator
        return items if tag == LIST else tuple(items) if tag == TUPLE else deque(items[1:], items[0])
