"""Finds the objects that a script's variables lead to, without running any of their code."""

from __future__ import annotations

import re
import sys
import threading
from collections import deque
from collections.abc import Iterable, Iterator
from types import FrameType, ModuleType
from typing import Any, Final

from torch import Tensor, nn

# These packages keep no state for a script, only snapshots and buffers that other threads change.
SKIPPED: Final = re.compile(
    r"(_fthsdp|ftruntime|emulator|fthsdp\.crashtest\.probe|torch|numpy|logging)(\.|$)"
)
DEPTH: Final = 8  # a trainer's handler of callbacks has a list, whose callback has an object with a list
OBJECTS: Final = 20_000  # that are looked at in one search
ITEMS: Final = 2_000  # a longer container holds data
PLAIN: Final = (str, bytes, int, float, type(None), type, ModuleType)


def in_script(known: Iterable[int]) -> Iterator[tuple[str, Any]]:
    """Yield the objects that the main thread's variables lead to, each with its shortest path.

    known: the ids of objects that are left out
    """
    seen = set(known)
    queue = deque((name, value, 0) for name, value in _variables())
    for _ in range(OBJECTS):
        if not queue:
            return
        path, value, depth = queue.popleft()
        if id(value) in seen:
            continue
        seen.add(id(value))
        yield path, value
        if depth < DEPTH and not issubclass(type(value), Tensor):
            inner = ((key, part) for key, part in _parts(value) if not issubclass(type(part), PLAIN))
            queue.extend((path + key, part, depth + 1) for key, part in inner)


def _variables() -> list[tuple[str, Any]]:
    frame: FrameType | None = sys._current_frames()[threading.main_thread().ident or 0]
    found: list[tuple[str, Any]] = []
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if not SKIPPED.match(module):
            found += {**(frame.f_globals if module == "__main__" else {}), **frame.f_locals}.items()
        frame = frame.f_back
    return [(name, value) for name, value in found if not name.startswith("__")]


def _parts(value: Any) -> list[tuple[str, Any]]:
    """Return what ``value`` holds, without running any code of its class."""
    kind = type(value)
    if issubclass(kind, dict):
        items = list(dict.items(value)) if dict.__len__(value) <= ITEMS else []
        return [(f"[{key if type(key) in (str, int) else n!r}]", part) for n, (key, part) in enumerate(items)]
    if kind in (list, tuple):
        return [(f"[{index}]", part) for index, part in enumerate(value if len(value) <= ITEMS else ())]
    is_module = issubclass(kind, nn.Module)
    if issubclass(kind, PLAIN) or (SKIPPED.match(str(kind.__module__)) and not is_module):
        return []
    try:
        attributes = dict(object.__getattribute__(value, "__dict__"))
    except (AttributeError, TypeError):
        return []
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
