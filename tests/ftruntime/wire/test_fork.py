"""A forked child keeps no socket of its parent open: a worker of a DataLoader outlives a rank."""

import contextlib
import os
import signal
import socket

import pytest

from ftruntime.wire import PeerIdentity
from ftruntime.wire.fork import disconnect_libraries_in_children

from .pair import DECODE, TOKEN, Pair


def _forked():
    """A child that does nothing but live; it must not return into the test."""
    child = os.fork()
    if child == 0:
        signal.pause()
        os._exit(0)
    return child


@pytest.mark.slow
def test_a_forked_child_holds_neither_connections_nor_the_port():
    of_other_tests = set(_sockets(os.getpid()))
    pair = Pair().up()
    at = pair.listener.endpoint
    child = _forked()
    try:
        pair.until(lambda: set(_sockets(child)) <= of_other_tests)
        pair.near.close()
        pair.until(lambda: pair.lost["far"])  # at once: the child would have kept it open
        pair.listener.close()
        with socket.socket() as again:
            assert again.connect_ex((at.host, at.port)) != 0
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)


def _sockets(process):
    """Internet sockets that ``process`` has open."""
    known = set()
    for table in ("tcp", "tcp6"):
        with open(f"/proc/{process}/net/{table}") as lines:
            known |= {line.split()[9] for line in lines}
    found = []
    for fd in os.listdir(f"/proc/{process}/fd"):
        with contextlib.suppress(FileNotFoundError):  # closed meanwhile
            found.append(os.readlink(f"/proc/{process}/fd/{fd}"))
    return [name for name in found if name.startswith("socket:[") and name[8:-1] in known]


def test_a_parent_still_receives_after_it_forked():
    """The child closes its copy of what the loop waits on, and takes nothing out of it."""
    from ftruntime.wire import Dial

    pair = Pair().up()
    child = _forked()
    try:
        met = []
        who = PeerIdentity("rank", "job", 2, 0)
        Dial(pair.loop, pair.listener.endpoint, TOKEN, who, DECODE, lambda c, _: met.append(c), met.append)
        pair.until(lambda: met)
        assert not isinstance(met[0], str), met[0]
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)


def test_a_child_of_a_rank_keeps_the_scripts_own_connections(monkeypatch):
    # The stores of earlier tests have left their ports here, and the kernel may give one to this server.
    for name in ("_remote_ports", "_served_ports", "_rank_pids"):
        monkeypatch.setattr(f"ftruntime.wire.fork.{name}", set())
    disconnect_libraries_in_children()
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as own,
    ):
        if (child := os.fork()) == 0:
            with contextlib.suppress(OSError):
                own.send(b"!")
            os._exit(0)
        os.waitpid(child, 0)
        own.close()
        with server.accept()[0] as accepted:
            assert accepted.recv(1) == b"!"
