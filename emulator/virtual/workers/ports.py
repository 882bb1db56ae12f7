"""Finds a free port for a server that has not started yet."""

import contextlib
import random
import socket
from typing import Final

OWN: Final = range(15_000, 32_000)  # below the default range of ephemeral ports
TRIES: Final = 100


def free_port() -> int:
    """Return a loopback port that is free now, or raise OSError. The port is outside the ephemeral range, so
    no outgoing connection takes it before a server binds it."""
    for _ in range(TRIES):
        port = random.SystemRandom().choice(OWN)
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
    raise OSError(f"no port of 127.0.0.1 is free between {OWN.start} and {OWN.stop}")
