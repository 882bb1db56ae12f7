"""One gloo process group that is reconfigured for each set of members, as torch offers from 2.14 on."""

from __future__ import annotations

import os
from datetime import timedelta
from typing import Any, Final

import torch.distributed as dist

AVAILABLE: Final = hasattr(dist.ProcessGroup, "reconfigure")
_c10d: Any = dist.distributed_c10d  # older versions of torch lack some of the names used here


class _CurrentStore(dist.Store):
    """A store that forwards to a replaceable ``target``. A group keeps one store for life, but the member
    that serves a store may die."""

    target: Any = None

    def set(self, *arguments: Any) -> Any:
        return self.target.set(*arguments)

    def get(self, *arguments: Any) -> Any:
        return self.target.get(*arguments)

    def add(self, *arguments: Any) -> Any:
        return self.target.add(*arguments)

    def wait(self, *arguments: Any) -> Any:
        return self.target.wait(*arguments)

    def compare_set(self, *arguments: Any) -> Any:
        return self.target.compare_set(*arguments)


class ReconfigurableGloo:
    """A gloo group that keeps its threads and its listening socket when its members change."""

    def __init__(self, rank: int, size: int, seconds: float) -> None:
        self._store = _CurrentStore()
        self._timeout = timedelta(seconds=seconds)
        self._group = _c10d.ProcessGroupGloo(self._store, rank, size, self._timeout, enable_reconfigure=True)
        self.allreduce = self._group.allreduce
        self.set_timeout = self._group.set_timeout

    def reconfigure(self, store: dist.Store, rank: int, size: int) -> None:
        """Become rank ``rank`` of the ``size`` members that meet in the empty ``store``. Raises RuntimeError
        if they do not all come in time."""
        self._store.target = store
        if rank == 0:  # part of the next handles, which must differ between members that were in two groups
            store.set("uuid", str(int.from_bytes(os.urandom(7))))
        store.set(f"handle/{rank}", self._group.get_reconfigure_handle())
        keys = ["uuid", *(f"handle/{other}" for other in range(size))]
        store.wait(keys, self._timeout)
        uuid, *handles = (value.decode() for value in store.multi_get(keys))
        options = _c10d.ReconfigureOptions()
        options.uuid = int(uuid)
        options.handles = handles
        options.timeout = self._timeout
        self._group.reconfigure(options).wait()
        self.set_timeout(self._timeout)
