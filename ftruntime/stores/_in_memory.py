"""The store of a job without a launcher. A restart begins with a new one, so it writes nothing to a disk."""

from pathlib import Path

from ftruntime.protocol.register import Register
from ftruntime.wire import Loop

from .durable import DurableRegister
from .embedded import EmbeddedStore


class _UnloggedRegister(DurableRegister):
    def __init__(self) -> None:
        self.register = Register()
        self.seats = {}
        self._pending = []

    def commit(self) -> None:
        self._pending.clear()

    def close(self) -> None:
        """Do nothing, since it has opened no file."""


class InMemoryStore(EmbeddedStore):
    """Serves the store of ``job`` at any port of ``host``. Raises OSError."""

    def __init__(self, loop: Loop, token: bytes, job: str, host: str) -> None:
        super().__init__(loop, Path(), token, job, host)

    def _open(self, folder: Path, history: bool) -> DurableRegister:
        return _UnloggedRegister()

    def _write_pulse(self) -> None:
        """Do nothing, since no command looks for this store in a folder."""
