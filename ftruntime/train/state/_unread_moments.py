"""Reads the optimizer's tensors of a run's initial state only if the script looks at them.

Most warm-ups need only the weights. But a forward pass may use the optimizer's state, as Momentum-SAM does,
and a script may copy that state before its loop. So until the warm-up ends, each ``optimizer.state[param]``
is a ``LazyEntry``, and the first use of one reads the tensors of all.
"""

import threading
from collections import OrderedDict, UserDict
from collections.abc import Callable, Collection, Iterator
from typing import Any

import torch

from ftruntime.checkpoints import BadCheckpoint
from ftruntime.observe import say
from ftruntime.system.threads import thread_pool
from ftruntime.train.torch_internals import register_pytree_node


class UnreadMoments:
    """Stands for the tensors at ``paths``, which ``read`` loads at this rank alone. ``error`` says why that
    has failed. Any thread may use it."""

    def __init__(self, paths: Collection[tuple[str, ...]], read: Callable[[], object]) -> None:
        self.paths = paths
        self.error = ""
        self._read: Callable[[], object] | None = read
        self._lock = threading.Lock()

    # torch.compile then calls it, and does not trace it.
    @torch.compiler.assume_constant_result  # type: ignore[untyped-decorator]
    def load(self) -> None:
        with self._lock:
            if self._read is None:
                return
            try:
                # Another thread is outside the script's modes, such as inference_mode or a default device.
                with thread_pool(1, "ft-read") as thread:
                    thread.submit(self._read).result()
            except BadCheckpoint as error:
                self.error = str(error)
                say(f"the script uses the optimizer's initial state, and goes on without it: {error}")
            self._read = None

    def cancel(self) -> None:
        """Make ``load`` do nothing from now on, since it would overwrite the moments of a later state."""
        with self._lock:
            self._read = None


class LazyEntry(UserDict[Any, Any], dict[Any, Any]):  # type: ignore[misc]
    """Acts as the dict ``entry``, and loads ``unread`` first. Its copies are ordinary dicts, also those that
    a library makes with ``type(value)(items)``."""

    entry: dict[Any, Any]
    unread: UnreadMoments

    @classmethod
    def of(cls, entry: dict[Any, Any], unread: UnreadMoments) -> LazyEntry:
        lazy: LazyEntry = dict.__new__(cls)
        dict.update(lazy, entry)  # or code in C, which asks no method for a dict's size, would find it empty
        lazy.entry, lazy.unread = entry, unread
        return lazy

    def __new__(cls, *args: Any, **items: Any) -> Any:
        return dict(*args, **items)

    @property
    def data(self) -> dict[Any, Any]:  # type: ignore[override]
        self.unread.load()
        return self.entry

    def __len__(self) -> int:
        return len(self.entry)

    def __reversed__(self) -> Iterator[Any]:
        yield from reversed(self.entry)

    def __reduce_ex__(self, protocol: object) -> Any:
        # torch.load(weights_only=True) accepts this class, and refuses a call of dict.
        return OrderedDict, (), None, None, iter(self.data.items())

    def copy(self) -> Any:
        return self.data.copy()

    __copy__ = copy


register_pytree_node(
    LazyEntry,
    lambda lazy: (list(lazy.values()), list(lazy)),
    lambda values, keys: dict(zip(keys, values, strict=True)),
)


def plain_entry(value: Any) -> Any:
    """Return ``value`` of an optimizer's state, without loading its tensors."""
    return value.entry if type(value) is LazyEntry else value
