"""Keeps what an epoch writes out of a dataset's shared tensors and ``multiprocessing.Value``s.

Each worker begins the epochs by itself, and the rank lists a sampler ahead of them all. So one process would
change the rows that another is reading.
"""

import ctypes
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

import numpy as np
import torch

from ftruntime.protocol.errors import ConfigError

from ._dataset_changes import is_plain, variables_of
from .content import objects_near

VALUES: Final = (ctypes._SimpleCData, ctypes.Array)  # in a ``Value`` or an ``Array``
_MOST_COPIED_BYTES: Final = 16 << 20  # of one tensor, which is copied whenever an epoch begins


@contextmanager
def writes_to_copies(dataset: Any, has_workers: bool) -> Iterator[None]:
    """Give the block copies of what ``dataset`` has in shared memory. Those that it changes stay with this
    process. The others are shared again afterwards, since they may be counters or caches."""
    with ExitStack() as stack:
        for owner, name, can_copy in _shared_by(dataset) if has_workers else ():
            if can_copy:
                shared = getattr(owner, name)
                copy = shared.clone() if is_plain(shared) else copy_of_value(shared, shared)
                object.__setattr__(owner, name, copy)
                stack.callback(_share_again, owner, name, shared, _memory_of(copy).tobytes())
        yield


@contextmanager
def no_shared_writes(dataset: Any) -> Iterator[None]:
    """Raise ConfigError if the block writes to a tensor of which ``writes_to_copies`` makes no copy."""
    fixed = [(t, t._version) for t, _, can_copy in _shared_by(dataset) if is_plain(t) and not can_copy]
    yield
    if shapes := [list(tensor.shape) for tensor, version in fixed if tensor._version != version]:
        raise ConfigError(
            f"each epoch writes to a shared tensor of shape {shapes[0]}, which is too large to copy or has "
            "other views, so one worker would change the rows of another: assign a new tensor in set_epoch"
        )


def copy_of_value(shared: Any, content: Any) -> Any:
    copy = type(shared).from_buffer_copy(content)
    copy.replaced = shared  # or its memory would be used again while workers still read it
    return copy


def _shared_by(dataset: Any) -> Iterator[tuple[Any, str, bool]]:
    """Yield the owner and the attribute of each shared value near ``dataset`` or in its module, and whether
    a copy can take its place. Another view of the same memory would not follow the copy."""
    of_module = getattr(sys.modules.get(type(dataset).__module__), "__dict__", {})
    found = (*objects_near([dataset]), *of_module.values())
    near = {id(one): one for one in found if not issubclass(type(one), type)}.values()
    held = [(one, name, value) for one in near for name, value in [*(variables_of(one) or {}).items()]]
    held = [one for one in held if issubclass(type(one[2]), VALUES) and hasattr(one[2], "_wrapper")]
    held += [(t, "data", t) for t in near if is_plain(t) and t.is_shared() and not t.is_inference()]
    views = [_memory_of(value) for _, _, value in held] + [one for one in near if type(one) is np.ndarray]
    for (owner, name, _), own in zip(held, views, strict=False):
        is_sole = sum(np.may_share_memory(own, view) for view in views) == 1
        yield owner, name, is_sole and own.nbytes <= _MOST_COPIED_BYTES


def _share_again(owner: Any, name: str, shared: Any, before: bytes) -> None:
    present = getattr(owner, name, None)
    if type(present) is type(shared) and _memory_of(present).tobytes() == before:
        object.__setattr__(owner, name, shared)


def _memory_of(value: Any) -> Any:
    if is_plain(value):
        return torch.empty(0, dtype=torch.uint8, device="cpu").set_(value.untyped_storage()).numpy()
    return np.frombuffer(value, np.uint8)
