"""Runs a script that was started without a launcher as a job of one replica, with a store in its own
process."""

from __future__ import annotations

import os
import secrets
import tempfile
import threading
from pathlib import Path
from typing import Final

from ftruntime.observe import say
from ftruntime.protocol.config import Timeouts
from ftruntime.stores.embedded import EmbeddedStore
from ftruntime.threads import RankThread
from ftruntime.train.model.replica_collectives import of_first_rank
from ftruntime.wire import Loop, checked_token

DAY_S: Final = 86_400.0
# Nobody waits for this replica, and a debugger may hold it for long.
TIMEOUTS: Final = Timeouts(chunk=DAY_S, round=3 * DAY_S, seal=DAY_S, close=4 * DAY_S, lease=4 * DAY_S)


def launched() -> bool:
    """Return whether any variable that identifies a job is set. ``environment`` reports those that are
    missing."""
    return any(os.environ.get(name) for name in ("FTHSDP_REPLICA", "FTHSDP_REPLICAS", "FTHSDP_STORE"))


class Standalone:
    """Serves a store at rank 0, and provides in ``variables`` the environment that a launcher would have set.

    All ranks must construct it together. If the job ``saves`` checkpoints and FTHSDP_CHECKPOINTS is not set,
    they go to a new folder.
    """

    def __init__(self, job: str, saves: bool) -> None:
        self._thread: threading.Thread | None = None
        own = self._serve(job, saves) if os.environ.get("RANK", "0") == "0" else {}
        self.variables = {**os.environ, **of_first_rank(own)}

    def _serve(self, job: str, saves: bool) -> dict[str, str]:
        self._loop = Loop()
        self._folder = tempfile.TemporaryDirectory(prefix="fthsdp-")
        token = secrets.token_hex(16)
        self._store = EmbeddedStore(self._loop, Path(self._folder.name), checked_token(token), job)
        self._thread = RankThread(target=self._loop.run, name="ft-store", daemon=True)
        self._thread.start()
        checkpoints = os.environ.get("FTHSDP_CHECKPOINTS", "")
        if saves and not checkpoints:
            checkpoints = tempfile.mkdtemp(prefix="checkpoints-", dir=".")
        where = f"; checkpoints go to {checkpoints}" if checkpoints else ""
        say(f"no launcher: training as one replica, without fault tolerance{where}")
        return {
            "FTHSDP_REPLICA": "0",
            "FTHSDP_REPLICAS": "1",
            "FTHSDP_STORE": f"{self._store.endpoint.host}:{self._store.endpoint.port}",
            "FTHSDP_TOKEN": token,
            "FTHSDP_INTERFACE": self._store.endpoint.host,
            "FTHSDP_CHECKPOINTS": checkpoints,
        }

    def close(self) -> None:
        if self._thread is not None:
            self._loop.call(self._loop.stop)
            self._thread.join()
            self._store.close()
            self._folder.cleanup()
            self._thread = None
