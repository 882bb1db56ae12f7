"""The sockets of this process, including those that native libraries have opened."""

import contextlib
import ctypes
import os
import socket
import struct
import sys
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

import psutil

SocketAddress = tuple[str, int]
_HOST_BYTES: Final[dict[int, slice]] = {socket.AF_INET: slice(4, 8), socket.AF_INET6: slice(8, 24)}
_libc: Final = ctypes.CDLL(None)
# The interface of sock_diag(7).
_SOCK_DIAG: Final = 4
_BY_FAMILY: Final = 20
_DUMP: Final = 0x301
_DONE: Final = 3
_ALL_STATES: Final = 0xFFFF
_REQUEST: Final = struct.Struct("=IHH8xBB2xIHH44x")  # nlmsghdr, and inet_diag_req_v2 with both ports
_HEADER: Final = struct.Struct("=IH10xi")  # length, type, and the error if it is the last message
_REPLY: Final = struct.Struct("=20xHH16s44xI")  # inet_diag_msg: both ports, the source address, the inode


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
    try:
        names = {name for family in _HOST_BYTES for name in _socket_names(family, source, port)}
    except OSError:  # some sandboxes lack the interface; this takes seconds on a host with many sockets
        found = psutil.net_connections("tcp")
        return any(_ends(each) == (source, port) and each.pid and _is_descendant(each.pid) for each in found)
    return bool(names) and any(not names.isdisjoint(_open_names(pid)) for pid in _descendants())


def _socket_names(family: int, source: SocketAddress, port: int) -> Iterator[str]:
    """Ask the kernel for the connections from ``source`` to ``port``, and yield their names in /proc."""
    ports = [socket.htons(source[1]), socket.htons(port)]
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _SOCK_DIAG) as kernel:
        kernel.settimeout(1.0)
        kernel.send(
            _REQUEST.pack(_REQUEST.size, _BY_FAMILY, _DUMP, family, socket.IPPROTO_TCP, _ALL_STATES, *ports)
        )
        data = b""
        while data := data or kernel.recv(1 << 16):
            length, kind, error = _HEADER.unpack_from(data)
            if kind == _DONE and not error:
                return
            if kind != _BY_FAMILY:
                raise OSError(-error, os.strerror(-error))
            *found_ports, raw, inode = _REPLY.unpack_from(data)
            host = socket.inet_ntop(family, raw[:4] if family == socket.AF_INET else raw)
            if found_ports == ports and _unmapped(host) == source[0]:
                yield f"socket:[{inode}]"
            data = data[length + -length % 4 :]


def _descendants() -> Iterator[int]:
    """Yield the descendants of this process, the nearest first. It skips those that ``hidepid`` hides."""
    children: dict[int, list[int]] = {}
    for pid in psutil.pids():
        with contextlib.suppress(OSError, IndexError), open(f"/proc/{pid}/stat", "rb") as file:
            children.setdefault(int(file.read().rpartition(b")")[2].split()[1]), []).append(pid)
    level = [os.getpid()]
    while level := [child for pid in level for child in children.pop(pid, ())]:
        yield from level


def _open_names(pid: int) -> Iterator[str]:
    with contextlib.suppress(OSError):
        for descriptor in os.listdir(f"/proc/{pid}/fd"):
            with contextlib.suppress(OSError):
                yield os.readlink(f"/proc/{pid}/fd/{descriptor}")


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
