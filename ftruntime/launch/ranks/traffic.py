"""Measures the data that processes move, since an upload or a copy can work for long with almost no CPU."""

import contextlib
import os
import socket
import struct
from collections.abc import Collection, Iterator
from typing import Final

# The interface of sock_diag(7).
NETLINK_SOCK_DIAG: Final = 4
SOCK_DIAG_BY_FAMILY: Final = 20
DUMP_REQUEST: Final = 0x301
INET_DIAG_INFO: Final = 2
ESTABLISHED: Final = 1 << 1
_REQUEST: Final = struct.Struct("=IHH8xBBBxI48x")  # nlmsghdr and inet_diag_req_v2
_HEADER: Final = struct.Struct("=IH")  # length and type
_SOCKET: Final = struct.Struct("=84xI")  # nlmsghdr and inet_diag_msg, which ends with the inode
_ATTRIBUTE: Final = struct.Struct("=HH")  # length and type
_TCP_INFO: Final = struct.Struct("=124xQQ")  # an attribute up to bytes_acked and bytes_received


def moved_bytes(pids: Collection[int]) -> dict[int, dict[str, int]]:
    """Return the byte counters of each process: one for its files and pipes, and one for each TCP connection,
    because /proc does not count ``send`` and ``recv``."""
    connections: dict[str, int] = {}
    for family in (socket.AF_INET, socket.AF_INET6) if pids else ():
        with contextlib.suppress(OSError, struct.error):  # some sandboxes lack the interface
            connections.update(_connections(family))
    return {pid: dict(_counters(pid, connections)) for pid in pids}


def _counters(pid: int, connections: dict[str, int]) -> Iterator[tuple[str, int]]:
    with contextlib.suppress(OSError), open(f"/proc/{pid}/io", "rb") as file:
        yield "files", sum(map(int, file.read().split()[1::2]))
    with contextlib.suppress(OSError):
        for descriptor in os.listdir(f"/proc/{pid}/fd") if connections else ():
            with contextlib.suppress(OSError, KeyError):
                name = os.readlink(f"/proc/{pid}/fd/{descriptor}")
                yield name, connections[name]


def _connections(family: int) -> Iterator[tuple[str, int]]:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG) as kernel:
        kernel.settimeout(1.0)
        wanted = family, socket.IPPROTO_TCP, 1 << (INET_DIAG_INFO - 1), ESTABLISHED
        kernel.send(_REQUEST.pack(_REQUEST.size, SOCK_DIAG_BY_FAMILY, DUMP_REQUEST, *wanted))
        while True:
            for kind, message in _parts(kernel.recv(1 << 16), _HEADER):
                if kind != SOCK_DIAG_BY_FAMILY:  # the end, or an error
                    return
                info = dict(_parts(message[_SOCKET.size :], _ATTRIBUTE)).get(INET_DIAG_INFO, b"")
                yield f"socket:[{_SOCKET.unpack_from(message)[0]}]", sum(_TCP_INFO.unpack_from(info))


def _parts(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    offset = 0
    while offset < len(data):
        length, kind = header.unpack_from(data, offset)
        yield kind, data[offset : offset + length]
        offset += max(4, length + -length % 4)
