"""Finds the tensors that a script can reach from its variables, with the names by which it reaches them."""

import contextlib
import inspect
import sys
from collections import deque
from collections.abc import Iterator, Mapping
from functools import partial
from itertools import islice
from types import CodeType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, Final

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import Dataset

from ftruntime.train.membership.own_code import is_own_module

MOST_OBJECTS: Final = 100_000  # are searched, the nearest first
MOST_FOREIGN: Final = 2  # objects of libraries on the way to a tensor, as a framework and its callbacks
MOST_ITEMS: Final = 2_000  # of one container
# The objects of these packages hold no tensors of the script, except for modules.
RUNTIME: Final = ("ftruntime", "_fthsdp", "torch")
PLAIN: Final = (str, bytes, int, float, type(None), Dataset, Optimizer)
# Attributes of a module that are not the script's, but torch's own.
INTERNAL_ATTRIBUTES: Final = frozenset(vars(nn.Module()))


def reachable_tensors(model: nn.Module, roots: Mapping[str, object]) -> dict[str, Tensor]:
    """Return the tensors that ``roots`` and the variables of the calling code lead to, by name. The
    parameters and buffers of ``model`` are left out."""
    own = set(model.modules())
    variables = [one for _, _, of_frame in own_frames() for one in _public(of_frame)]
    waiting = deque[tuple[str, Any, int]]((name, value, 0) for name, value in (*variables, *roots.items()))
    seen: dict[int, object] = {}  # it keeps the objects alive, so that no other gets the same id
    found: dict[str, Tensor] = {}
    while waiting and len(seen) < MOST_OBJECTS:
        name, value, foreign = waiting.popleft()
        if id(value) in seen or issubclass(type(value), PLAIN):
            continue
        seen[id(value)] = value
        if issubclass(type(value), Tensor):
            found.setdefault(name, value)
        elif issubclass(type(value), nn.Module):
            tables = [value._modules, *(() if value in own else (value._parameters, value._buffers))]
            tables.append({key: item for key, item in vars(value).items() if key not in INTERNAL_ATTRIBUTES})
            waiting += [(f"{name}.{key}", item, 0) for table in tables for key, item in table.items()]
        elif (foreign := foreign + _is_foreign(type(value))) <= MOST_FOREIGN:
            with contextlib.suppress(RuntimeError):  # another thread has changed a container
                waiting += [(*found_inside, foreign) for found_inside in inside(name, value)]
    return found


def own_frames() -> list[tuple[CodeType, int, dict[str, Any]]]:
    """Return the code, the line and the variables of each of the script's frames, the innermost first."""
    found = []
    frame = inspect.currentframe()
    while frame is not None:
        if _is_own_code(frame.f_globals):
            local = dict(frame.f_locals)
            found.append((frame.f_code, frame.f_lineno, local | frame.f_globals | local))
        frame = frame.f_back
    return found


def inside(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yield what ``value`` refers to. Nothing here runs code of the script, such as a property."""
    kind = type(value)
    if issubclass(kind, dict):
        yield from (
            (f"{name}[{key!r}]", item)
            for key, item in islice(dict.items(value), MOST_ITEMS)
            if isinstance(key, str | int)
        )
    elif issubclass(kind, type):
        if _is_own_class(value):
            yield from ((f"{name}.{key}", item) for key, item in _public(vars(value)))
    elif getattr(kind, "__iter__", None) in (list.__iter__, tuple.__iter__, deque.__iter__):
        yield from ((f"{name}[{index}]", item) for index, item in enumerate(islice(value, MOST_ITEMS)))
    elif kind is FunctionType and _is_own_code(value.__globals__):
        for variable, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
            with contextlib.suppress(ValueError):  # it has no value yet
                yield variable, cell.cell_contents
    elif kind is MethodType:
        yield name, value.__self__
    elif kind is partial:
        yield from ((name, item) for item in (value.func, value.args, value.keywords))
    elif kind.__module__.partition(".")[0] not in RUNTIME:
        with contextlib.suppress(AttributeError):
            attributes = object.__getattribute__(value, "__dict__")
            if not issubclass(kind, ModuleType) or _is_own_code(attributes):
                yield from ((f"{name}.{key}", item) for key, item in _public(attributes))
        for base in filter(_is_own_class, kind.__mro__):
            for key, slot in _public(vars(base)):
                if type(slot) is MemberDescriptorType:
                    with contextlib.suppress(AttributeError):  # it has no value yet
                        yield f"{name}.{key}", slot.__get__(value)


def _is_foreign(kind: type) -> bool:
    return kind.__module__ not in ("builtins", "collections") and not _is_own_class(kind)


def _is_own_class(kind: type) -> bool:
    module = sys.modules.get(kind.__module__)
    return module is not None and _is_own_code(vars(module))


def _public(attributes: Mapping[str, Any]) -> list[tuple[str, Any]]:
    return [(key, item) for key, item in list(attributes.items()) if not str(key).startswith("__")]


def _is_own_code(module: Mapping[str, Any]) -> bool:
    return is_own_module(module.get("__name__", ""), module.get("__file__"))
