"""Connects to a TCPStore, with a bound on each wait."""

import socket
from datetime import timedelta
from typing import Any, Final

from ftruntime.wire.fork import disconnect_port_in_children

from .bounds import bounded

DIAL_S: Final = 15.0  # torch resolves names, which may take 5 s without a name server


def dial(host: str, port: int, seconds: float) -> Any:
    """Connect to a TCPStore, with a reply timeout of ``seconds``. Raises OSError or RuntimeError, as later
    calls do. Discard the client after an error, because the reply may still arrive."""
    from torch.distributed import TCPStore  # late, since a launcher may never need torch

    # Fail fast: TCPStore would retry and log at length.
    with socket.create_connection((host, port), seconds) as there:
        host = there.getpeername()[0]  # of several addresses the one that answers
    disconnect_port_in_children(port)
    with bounded(port, DIAL_S, seconds):
        store = TCPStore(host, port, timeout=timedelta(seconds=DIAL_S), wait_for_workers=False)
    store.set_timeout(timedelta(seconds=seconds))
    return store
