"""Resolves host names anew for each connection, because a name may appear late or change its address."""

import functools
import ipaddress
import socket
from collections.abc import Callable

from ftruntime.system.threads import RankThread

from .loop import Loop


@functools.lru_cache(1024)
def is_numeric(host: str) -> bool:
    try:
        ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return False
    return True


def addresses(host: str, port: int) -> list[str]:
    """Return all addresses of ``host``, in the system's order. Raises OSError that names the host."""
    if is_numeric(host):
        return [host]
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:  # UnicodeError: no label of a name is that long
        reason = error.strerror if isinstance(error, OSError) and error.strerror else error
        raise OSError(f"host {host!r} has no address: {reason}") from None
    return list(dict.fromkeys(str(entry[4][0]) for entry in found))


def look_up(loop: Loop, host: str, port: int, done: Callable[[list[str], str], object]) -> None:
    """Call ``done`` on the loop with the addresses of ``host``, or with an empty list and the reason.
    Resolving a name may take many seconds, so it runs on a thread of its own."""

    def work() -> None:
        try:
            found, reason = addresses(host, port), ""
        except OSError as error:
            found, reason = [], str(error)
        loop.call(functools.partial(done, found, reason))

    RankThread(target=work, name="ft-name", daemon=True).start()
