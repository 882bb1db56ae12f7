"""Serves a TCPStore on a given address. By default torch listens on every interface."""

import socket
from datetime import timedelta
from typing import Any, Final

from ftruntime.wire.ends import family
from ftruntime.wire.fork import disconnect_port_in_children

BACKLOG: Final = 2048  # thousands of ranks may come at once


def serve_at(host: str, port: int = 0, seconds: float = 300.0) -> Any:
    """Start a TCPStore that listens at ``host`` alone. With port 0 it takes a free one. Raises OSError.

    It checks no token: any process that reaches the address can read and write."""
    return serve_on(socket.create_server((host, port), family=family(host), backlog=BACKLOG), seconds, host)


def serve_on(own: socket.socket, seconds: float, host: str) -> Any:
    """Start a TCPStore on the listening socket ``own``, which is reached at ``host``. Raises OSError."""
    from torch.distributed import TCPStore

    port = own.getsockname()[1]
    disconnect_port_in_children(port, served_here=True)
    try:
        return TCPStore(
            host, port, is_master=True, timeout=timedelta(seconds=seconds), wait_for_workers=False,
            master_listen_fd=own.detach(),
        )  # fmt: skip
    except RuntimeError as error:
        raise OSError(str(error).partition("\n")[0]) from None
