"""One gloo process group that is reconfigured for each set of members, as torch offers from 2.14 on."""

from __future__ import annotations

import os
from datetime import timedelta
from typing import Any, Final

import torch.distributed as dist

AVAILABLE: Final = hasattr(dist.ProcessGroup, "reconfigure")
_c10d: Any = dist.distributed_c10d  # older versions of torch lack some of the names used here


class _CurrentStore(dist.Store):
    """Forwards to ``target``. A group keeps its store for life, but the member that serves one may die."""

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
    """Keeps its threads and its listening socket when the members change."""

    def __init__(self, rank: int, size: int, seconds: float) -> None:
        self._store, self._timeout = _CurrentStore(), timedelta(seconds=seconds)
        self._group = _c10d.ProcessGroupGloo(self._store, rank, size, self._timeout, enable_reconfigure=True)
        self.allreduce, self.set_timeout = self._group.allreduce, self._group.set_timeout

    def reconfigure(self, store: dist.Store, rank: int, size: int) -> None:
        """Become member ``rank`` of those that meet in ``store``, which is empty. Raises RuntimeError."""
        self._store.target = store
        if rank == 0:  # part of the next handles, which must differ between members that were in two groups
            store.set("uuid", str(int.from_bytes(os.urandom(7))))
        store.set(f"handle/{rank}", self._group.get_reconfigure_handle())
        keys = ["uuid", *(f"handle/{other}" for other in range(size))]
        store.wait(keys, self._timeout)
        uuid, *handles = (value.decode() for value in store.multi_get(keys))
        options = _c10d.ReconfigureOptions()
        options.uuid, options.handles, options.timeout = int(uuid), handles, self._timeout
        self._group.reconfigure(options).wait()
        self.set_timeout(self._timeout)
