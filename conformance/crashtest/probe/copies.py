"""Finds the objects that are reachable from a script's variables, without running any of their code.

The Trainer has a similar search (``train/state/reachable.py``). This one checks it, so they share no code.
"""

from __future__ import annotations

import contextlib
import re
import sys
import sysconfig
import threading
from collections import deque
from collections.abc import Iterable, Iterator
from functools import partial
from types import FrameType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, Final

from torch import Tensor, nn

# These packages keep no state for a script, only snapshots and buffers that other threads change.
SKIPPED: Final = re.compile(
    r"(_fthsdp|ftruntime|emulator|fthsdp\.crashtest\.probe|torch|numpy|logging)(\.|$)"
)
OURS: Final = ("fthsdp", "faultinject", "conformance")
STANDARD_LIBRARY: Final = sysconfig.get_path("stdlib")
# Methods of these packages belong to a global random generator, or to the runtime.
GLOBAL_OWNERS: Final = ("random", "numpy", "ftruntime")
DEPTH: Final = 8  # a trainer's handler of callbacks has a list, whose callback has an object with a list
OBJECTS: Final = 20_000  # that are looked at in one search
ITEMS: Final = 2_000  # a longer container holds data
FEW_ITEMS: Final = 64  # a longer one may hold data
PLAIN: Final = (str, bytes, int, float, type(None), type)


def in_script(known: Iterable[int]) -> Iterator[tuple[str, Any]]:
    """Yield the objects that are reachable from the script's variables, each with a short access path.

    known: the ids of objects that are left out
    """
    seen = set(known)
    # What lies behind code comes second, and what may be data last, so that neither uses the search up.
    queues = [deque((name, value, 0) for name, value in _variables()), deque(), deque()]
    for _ in range(OBJECTS):
        turn = 0 if queues[0] else 1 if queues[1] else 2
        if not queues[turn]:
            return
        path, value, depth = queues[turn].popleft()
        if id(value) in seen:
            continue
        seen.add(id(value))
        yield path, value
        if depth < DEPTH and not issubclass(type(value), Tensor):
            inner = [(key, part) for key, part in _parts(value) if not issubclass(type(part), PLAIN)]
            if type(value) in (ModuleType, FunctionType, MethodType, partial):
                turn = max(turn, 1)
            elif len(inner) > FEW_ITEMS and issubclass(type(value), dict | list | tuple | deque):
                turn = 2
            queues[turn].extend((path + key, part, depth + 1) for key, part in inner if id(part) not in seen)


def is_of_script(namespace: dict[str, Any]) -> bool:
    """Return whether these are the globals of one of the job's own modules, and not of a library."""
    name = str(namespace.get("__name__"))
    file = str(namespace.get("__file__") or STANDARD_LIBRARY)
    is_library = file.startswith(STANDARD_LIBRARY) or "-packages/" in file or name.partition(".")[0] in OURS
    return name == "__main__" or not (is_library or SKIPPED.match(name))


def _variables() -> list[tuple[str, Any]]:
    found: list[tuple[str, Any]] = []
    for thread in dict.fromkeys([threading.main_thread(), threading.current_thread()]):
        frame: FrameType | None = sys._current_frames().get(thread.ident or 0)
        while frame is not None:
            if is_of_script(frame.f_globals):
                found += {**frame.f_globals, **frame.f_locals}.items()
            elif thread is threading.main_thread() and not SKIPPED.match(
                str(frame.f_globals.get("__name__"))
            ):
                found += frame.f_locals.items()
            frame = frame.f_back
    return [(name, value) for name, value in found if not name.startswith("__")]


def _variables_of(code: ModuleType | FunctionType) -> dict[str, Any]:
    """Return a module's globals, or a function's global and closure variables; {} for library code."""
    namespace = vars(code) if isinstance(code, ModuleType) else code.__globals__
    if not is_of_script(namespace):
        return {}
    if isinstance(code, ModuleType):
        return dict(namespace)
    found = {name: namespace.get(name) for name in code.__code__.co_names}
    for name, cell in zip(code.__code__.co_freevars, code.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # it has no value yet
            found[name] = cell.cell_contents
    return found


def _parts(value: Any) -> list[tuple[str, Any]]:
    """Return the items or attributes of ``value`` as (accessor, object), without running its class's code."""
    kind = type(value)
    if issubclass(kind, dict):
        items = list(dict.items(value)) if dict.__len__(value) <= ITEMS else []
        return [(f"[{key if type(key) in (str, int) else n!r}]", part) for n, (key, part) in enumerate(items)]
    if kind in (list, tuple, deque) or (issubclass(kind, tuple) and hasattr(kind, "_fields")):
        return [(f"[{n}]", part) for n, part in enumerate(list(value) if len(value) <= ITEMS else ())]
    if kind in (ModuleType, FunctionType):
        return [(f".{name}", part) for name, part in _variables_of(value).items() if name[:2] != "__"]
    if kind is MethodType:
        package = str(type(value.__self__).__module__).partition(".")[0]
        return [] if package in GLOBAL_OWNERS else [(".__self__", value.__self__)]
    if kind is partial:
        return [(".func", value.func), (".args", value.args), (".keywords", value.keywords)]
    is_module = issubclass(kind, nn.Module)
    if issubclass(kind, (*PLAIN, ModuleType)) or (SKIPPED.match(str(kind.__module__)) and not is_module):
        return []
    attributes: dict[str, Any] = {}
    with contextlib.suppress(AttributeError, TypeError):
        attributes |= object.__getattribute__(value, "__dict__")
    for base in (base for base in kind.__mro__ if vars(base).get("__slots__")):
        for name, slot in vars(base).items():
            if type(slot) is MemberDescriptorType:
                with contextlib.suppress(AttributeError):
                    attributes[name] = slot.__get__(value)
    for name in ("_parameters", "_buffers", "_modules") if is_module else ():
        attributes |= attributes.pop(name, {})
    unwanted = [name for name in attributes if is_module and "_hooks" in name]
    return [(f".{name}", part) for name, part in attributes.items() if name not in unwanted]


def is_readable(tensor: Any) -> bool:
    """Return whether a tensor has values. FSDP keeps tensors whose memory it has freed."""
    local = getattr(tensor, "_local_tensor", tensor)
    if nn.parameter.is_lazy(local) or local.is_meta or local.is_sparse:
        return False
    return hasattr(local, "__tensor_flatten__") or local.untyped_storage().nbytes() > 0
