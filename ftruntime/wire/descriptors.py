"""The sockets of this process, including those that native libraries have opened."""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
import sys
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

import psutil

SocketAddress = tuple[str, int]
_HOST_BYTES: Final[dict[int, slice]] = {socket.AF_INET: slice(4, 8), socket.AF_INET6: slice(8, 24)}
_libc: Final = ctypes.CDLL(None)
_searched: dict[tuple[SocketAddress, int], int] = {}  # owners by source and remote port, from the last search


class OpenSocket(NamedTuple):
    """Describes one socket of this process. ``remote`` is None if it is not connected."""

    descriptor: int
    local: SocketAddress
    remote: SocketAddress | None


def internet_sockets() -> Iterator[OpenSocket]:
    for descriptor in map(int, os.listdir("/dev/fd")):
        if local := _address(_libc.getsockname, descriptor):
            yield OpenSocket(descriptor, local, _address(_libc.getpeername, descriptor))


def owns_connection(source: SocketAddress, port: int, descendants: bool) -> bool:
    """Whether this process, or one of its ``descendants``, has connected from ``source`` to ``port``."""
    if any(s.local == source and s.remote and s.remote[1] == port for s in internet_sockets()):
        return True
    if not descendants:
        return False
    wanted = (source, port)
    # A search reads the descriptors of all processes, and finds all ranks that are waiting. Its result may be
    # out of date for the next one, so that process is asked again.
    with contextlib.suppress(KeyError, psutil.Error):
        pid = _searched.pop(wanted)
        if wanted in map(_ends, psutil.Process(pid).net_connections("tcp")) and _is_descendant(pid):
            return True
    found = [(_ends(each), each.pid) for each in psutil.net_connections("tcp") if each.pid]
    _searched.clear()
    _searched.update((ends, pid) for ends, pid in found if ends is not None and ends[1] == port)
    return any(ends == wanted and _is_descendant(pid) for ends, pid in found)


def _ends(connection: Any) -> tuple[SocketAddress, int] | None:
    """Return the source and the remote port of one of psutil's connections, or None if it only listens."""
    if not (connection.laddr and connection.raddr):
        return None
    return (_unmapped(connection.laddr.ip), connection.laddr.port), connection.raddr.port


def _is_descendant(pid: int) -> bool:
    """Whether ``pid`` descends from this process. It walks up the parents, because a /proc that is mounted
    with ``hidepid`` hides the lists of children."""
    try:
        while pid not in (0, os.getpid()):
            pid = psutil.Process(pid).ppid()
    except psutil.Error:
        return False
    return pid != 0


def _address(query: Callable[..., int], descriptor: int) -> SocketAddress | None:
    """Return a socket's address from libc's ``query`` (getsockname or getpeername), or None. It avoids
    wrapping the descriptor in a Python socket, which could change its blocking mode."""
    buffer, size = ctypes.create_string_buffer(128), ctypes.c_uint32(128)
    failed = query(descriptor, buffer, ctypes.byref(size))
    raw = buffer.raw
    family = int.from_bytes(raw[:2], sys.byteorder)
    if failed or family not in _HOST_BYTES:
        return None
    return _unmapped(socket.inet_ntop(family, raw[_HOST_BYTES[family]])), int.from_bytes(raw[2:4])


def _unmapped(host: str) -> str:
    """Return an IPv4-mapped IPv6 address as plain IPv4. Torch reaches IPv4 hosts through IPv6 sockets."""
    return host.removeprefix("::ffff:")
