"""Keeps what an epoch writes out of a dataset's shared tensors and ``multiprocessing.Value``s.

Each worker begins the epochs by itself, and the rank lists a sampler ahead of them all. So one process would
change the rows that another is reading.
"""

import ctypes
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import takewhile
from multiprocessing.managers import BaseProxy
from pathlib import Path
from types import FunctionType, MethodType
from typing import Any, Final

import numpy as np
import torch

from ftruntime.protocol.errors import ConfigError
from ftruntime.train.state.reachable import inside

from ._dataset_changes import is_plain, variables_of
from .content import objects_near

VALUES: Final = (ctypes._SimpleCData, ctypes.Array)  # in a ``Value`` or an ``Array``
_MOST_COPIED_BYTES: Final = 16 << 20  # of one tensor, which is copied whenever an epoch begins
_MOST_ITEMS: Final = 1024  # a larger container holds samples, and no epoch
_CALLABLES: Final = (FunctionType, MethodType, partial)  # which hold objects without having attributes
_READERS: Final = {*dir(tuple), *dir(frozenset), *dir(Mapping)} - {"__setattr__", "__delattr__"}
_OF_QUEUES_AND_LOCKS: Final = "put_nowait|qsize|empty|full|acquire|release|locked|wait|is_set|ready"
_HARMLESS: Final = f"get.*|#GETVALUE|{_OF_QUEUES_AND_LOCKS}|setdefault"  # which leaves what others read
_WRITES: Final = (
    "set_epoch or the sampler writes to {}, so one worker would change the rows of another: assign a new "
    "tensor or value in set_epoch, which each worker calls, and keep a cache in a plain dict, a log in a file"
)


class SharedWriteError(ConfigError):
    """An epoch writes to shared memory of which no copy can be made."""


@contextmanager
def writes_to_copies(dataset: Any, has_workers: bool) -> Iterator[None]:
    """Give the block copies of what ``dataset`` has in shared memory. Those that it changes stay with this
    process. The others are shared again afterwards, since they may be counters or caches."""
    with ExitStack() as stack:
        for owner, name, can_copy in _shared_among(near_dataset(dataset)) if has_workers else ():
            if can_copy:
                shared = getattr(owner, name)
                copy = shared.clone() if is_plain(shared) else copy_of_value(shared, shared)
                object.__setattr__(owner, name, copy)
                stack.callback(_share_again, owner, name, shared, _memory_of(copy).tobytes())
        yield


@contextmanager
def no_shared_writes(dataset: Any, has_workers: bool) -> Iterator[None]:
    """Raise SharedWriteError if the block writes to what ``writes_to_copies`` cannot copy. No worker may run.
    The first epoch often writes the value that is there, so the writes are watched, and not only values."""
    near = near_dataset(dataset) if has_workers else []
    shared = [(getattr(o, name), o, can_copy) for o, name, can_copy in _shared_among(near)]
    fixed = [(value, owner) for value, owner, can_copy in shared if not can_copy]
    copied = {id(value) for value, _, can_copy in shared if can_copy}
    before = [_state_of(*one) for one in fixed]
    arrays = _shared_arrays(near)
    with ExitStack() as stack:
        for holder, key, array in arrays:
            holder[key] = view = array.toreadonly() if type(array) is memoryview else array.view()
            if not isinstance(view, memoryview):
                view.flags.writeable = False
            stack.callback(_restore_array, holder, array, view)
        for value in (one for one in near if _is_shared_value(one) and id(one) not in copied):
            stack.callback(object.__setattr__, value, "__class__", kind := type(value))
            value.__class__ = type(kind.__name__, (kind,), {"__setattr__": _refuse, "__setitem__": _refuse})
        for proxy in (one for one in near if issubclass(type(one), BaseProxy)):
            vars(proxy)["_callmethod"] = partial(_call_reading, proxy)
            stack.callback(vars(proxy).pop, "_callmethod")
        try:
            yield
        except (TypeError, ValueError) as error:
            if arrays and not isinstance(error, ConfigError):
                raise SharedWriteError(_WRITES.format(f"a shared array ({error})")) from error
            raise
    if before != [_state_of(*one) for one in fixed]:
        raise SharedWriteError(_WRITES.format("shared memory that is too large to copy or has other views"))


def _refuse(*_: object) -> None:
    raise SharedWriteError(_WRITES.format("a shared value that is large, or is not one object's attribute"))


def _is_shared_value(value: Any) -> bool:
    return issubclass(type(value), VALUES) and hasattr(value, "_wrapper")


def _state_of(value: Any, owner: Any) -> object:
    memory = _memory_of(value)
    return owner._version if is_plain(owner) else memory[:: len(memory) // 1000 + 1].tobytes()


def _shared_arrays(near: list[Any]) -> list[tuple[Any, Any, Any]]:
    """Return the holder, the key and the value of each writable array or buffer in a shared mapping."""
    holders = [one if type(one) in (dict, list) else variables_of(one) for one in near]
    held = [(one, *item) for one in holders if type(one) in (dict, list) for item in _items_of(one)]
    arrays = [(np.asarray(one[2]), one) for one in held if issubclass(type(one[2]), np.ndarray | memoryview)]
    views = [(a.ctypes.data, one) for a, one in arrays if a.flags.writeable and not a.flags.owndata]
    maps = Path("/proc/self/maps").read_bytes() if views else b""
    spans = [range(int(a, 16), int(b, 16)) for a, b in re.findall(rb"(?m)^(\w+)-(\w+) rw.s", maps)]
    return [one for address, one in views if any(address in span for span in spans)]


def _items_of(holder: Any) -> list[tuple[Any, Any]]:
    items = holder.items() if type(holder) is dict else enumerate(holder)
    return [*items] if len(holder) <= _MOST_ITEMS else []


def _restore_array(holder: Any, array: Any, view: Any) -> None:
    for key in [key for key, value in _items_of(holder) if value is view]:  # the block may have moved it
        holder[key] = array


def _call_reading(proxy: Any, method: str, *arguments: Any) -> Any:
    """Only its author knows what a method of the script's own class does, so the unknown ones are refused."""
    if method in _READERS or re.fullmatch(_HARMLESS, method) or (method == "put" and hasattr(proxy, "qsize")):
        return type(proxy)._callmethod(proxy, method, *arguments)
    raise SharedWriteError(_WRITES.format(f"a Manager by {method}() (if that only reads, name it get_*)"))


def copy_of_value(shared: Any, content: Any) -> Any:
    copy = type(shared).from_buffer_copy(content)
    copy.replaced = shared  # or its memory would be used again while workers still read it
    return copy


def _shared_among(near: list[Any]) -> Iterator[tuple[Any, str, bool]]:
    """Yield the owner and the attribute of each shared value among the objects ``near`` a dataset, and
    whether a copy can take its place. Another view of the same memory would not follow the copy."""
    held = [one for one in _attributes_of(near) if _is_shared_value(one[2])]
    held += [(t, "data", t) for t in near if is_plain(t) and t.is_shared() and not t.is_inference()]
    views = [_memory_of(value) for _, _, value in held] + [one for one in near if type(one) is np.ndarray]
    for (owner, name, _), own in zip(held, views, strict=False):
        is_sole = sum(np.may_share_memory(own, view) for view in views) == 1
        yield owner, name, is_sole and own.nbytes <= _MOST_COPIED_BYTES


def near_dataset(dataset: Any) -> list[Any]:
    of_module = getattr(sys.modules.get(type(dataset).__module__), "__dict__", {})
    of_class = [one for kind in type(dataset).__mro__[:-1] for one in vars(kind).values()]
    near = objects_near([dataset]) + of_class
    near += objects_near([held for one in near if type(one) in _CALLABLES for _, held in inside("", one)])
    held = (one.values() if type(one) is dict else one for one in near if type(one) in (list, tuple, dict))
    # A mixture has more parts than ``objects_near`` takes of a list, and gives each of them the epoch.
    parts = [part for one in held for part in takewhile(lambda part: hasattr(type(part), "set_epoch"), one)]
    found = (*near, *parts, *(one for _, _, one in _attributes_of(parts)), of_module, *of_module.values())
    return [*{id(one): one for one in found if not issubclass(type(one), type)}.values()]


def _attributes_of(near: list[Any]) -> list[tuple[Any, str, Any]]:
    return [(one, *item) for one in near for item in [*(variables_of(one) or {}).items()]]


def _share_again(owner: Any, name: str, shared: Any, before: bytes) -> None:
    present = getattr(owner, name, None)
    if type(present) is type(shared) and _memory_of(present).tobytes() == before:
        object.__setattr__(owner, name, shared)


def _memory_of(value: Any) -> Any:
    if is_plain(value):
        return torch.empty(0, dtype=torch.uint8, device="cpu").set_(value.untyped_storage()).numpy()
    return np.frombuffer(value, np.uint8)
