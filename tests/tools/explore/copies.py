"""Copies protocol objects, so that a search can try several events on one state.

``copy.deepcopy`` would also copy the heads, plans and messages, which never change and are most of a state.
"""

from collections import deque
from collections.abc import Callable
from functools import cache
from typing import Any

import msgspec

from ftruntime.protocol.geometry import Geometry

OWN_PACKAGES = ("ftruntime.", "emulator.")


def clone[T](thing: T) -> T:
    """Return a copy of ``thing`` that shares nothing which the protocol changes."""
    copier = _copier(type(thing))  # type: ignore[arg-type]
    return thing if copier is None else copier(thing)


@cache
def _copier(kind: type) -> Callable[[Any], Any] | None:
    """Return None for a type whose values never change."""
    if kind is dict:
        return lambda old: {key: clone(value) for key, value in old.items()}
    if kind in (list, set, deque):
        return lambda old: old.copy()
    is_value = kind is Geometry or issubclass(kind, msgspec.Struct | tuple) or hasattr(kind, "__members__")
    if is_value or not kind.__module__.startswith(OWN_PACKAGES):
        return None
    slots = [name for base in kind.__mro__ for name in vars(base).get("__slots__", ())]

    def copied(old: Any) -> Any:
        new: Any = object.__new__(kind)
        for name in slots or vars(old):
            setattr(new, name, clone(getattr(old, name)))
        return new

    return copied
