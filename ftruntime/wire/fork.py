"""Closes the descriptors that a forked child must not keep.

A child, such as a DataLoader worker, inherits every socket of a rank. When the rank dies, its connections
would stay open for as long as the child lives, and its port would go on accepting connections, so the other
replicas would wait for time-outs. A child therefore closes these sockets first of all.

Gloo and UCX do not expose which sockets are theirs. Their sockets lack close-on-exec, which Python and most
client libraries set, so a rank's children are disconnected from all internet sockets that lack that flag.
"""

import contextlib
import os
import socket
import weakref
from typing import Protocol

from .descriptors import internet_sockets


class Closeable(Protocol):
    def close(self) -> object: ...


_held: weakref.WeakSet[Closeable] = weakref.WeakSet()
_remote_ports: set[int] = set()
_served_ports: set[int] = set()
_rank_pids: set[int] = set()


def closed_in_children[Held: Closeable](held: Held) -> Held:
    """Have every forked child close ``held``, and return it. Its ``close`` must be idempotent and must only
    close descriptors, because an object such as an epoll instance is shared with the parent."""
    _held.add(held)
    return held


def disconnect_libraries_in_children() -> None:
    """Make processes forked by this rank drop the inherited sockets of gloo, UCX and torch's TCPStore."""
    _rank_pids.add(os.getpid())
    if (port := os.environ.get("MASTER_PORT", "")).isdecimal():
        disconnect_port_in_children(int(port))


def disconnect_port_in_children(port: int, served_here: bool = False) -> None:
    """Make forked children drop connections to ``port`` and, with ``served_here``, the server's sockets too.
    gRPC and TCPStore need this, because by default children drop only sockets that lack close-on-exec."""
    _remote_ports.add(port)
    if served_here:
        _served_ports.add(port)


def _disconnect_libraries() -> None:
    """In a forked child, replace native libraries' sockets with an unconnected one. Closing them would free
    their descriptor numbers, and a library's later ``close`` could then hit one of the child's own files."""
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as unconnected:
        for found in internet_sockets():
            known = found.local[1] in _served_ports or (found.remote and found.remote[1] in _remote_ports)
            if known or os.get_inheritable(found.descriptor):
                os.dup2(unconnected.fileno(), found.descriptor, inheritable=False)


def _close_all() -> None:
    for held in list(_held):
        with contextlib.suppress(OSError, ValueError):
            held.close()
    _held.clear()
    if os.getppid() in _rank_pids:
        _disconnect_libraries()


os.register_at_fork(after_in_child=_close_all)
