"""Who can use a guarded TCPStore."""

import contextlib
import os
import socket
import subprocess
import sys

import psutil
import pytest

from ftruntime.stores.tcp.guarded import GuardedStore
from ftruntime.stores.tcp.line import dial
from ftruntime.wire import Endpoint
from ftruntime.wire.descriptors import owns_connection
from ftruntime.wire.ends import UNPROVED
from ftruntime.wire.gate import Sponsor

from .served import ROOT, TOKEN

# The first two requests of torch's client, validate and ping, without the seconds that its import takes.
PING = """
import socket, struct, sys
try:
    with socket.create_connection((sys.argv[1], int(sys.argv[2])), 0.3) as sock:
        sock.settimeout(60)
        sock.sendall(struct.pack("<BIB4s", 0, 0x3C85F7CE, 13, b"ping"))
        print(sock.recv(4).decode())
except OSError:
    pass
"""


def answers(host, port):
    """Whether a TCPStore there serves a child of this process."""
    command = [sys.executable, "-S", "-c", PING, host, str(port)]
    return subprocess.check_output(command, cwd=ROOT) == b"ping\n"


@contextlib.contextmanager
def served(descendants=False):
    guarded = GuardedStore(Endpoint("127.0.0.1", 0), TOKEN.encode(), descendants=descendants)
    with contextlib.closing(guarded):
        yield guarded, guarded.serve(60)


def test_another_process_is_refused_and_the_remedy_is_named_once(capfd):
    with served() as (_, client):
        assert not answers("127.0.0.1", client.port) and not answers("127.0.0.1", client.port)
    assert capfd.readouterr().err.count("FTHSDP_OPEN_TCPSTORE=1") == 1


def test_the_server_behind_the_gate_cannot_be_reached():
    if not os.path.exists("/proc/net/netstat"):
        pytest.skip("a sandbox without TCP signatures")
    with served(descendants=True) as (guarded, client):
        assert answers("127.0.0.1", client.port) and not answers(*guarded.private_address)


def test_the_gate_can_be_disabled(monkeypatch):
    monkeypatch.setenv("FTHSDP_OPEN_TCPSTORE", "1")
    with served() as (_, client):
        assert answers("127.0.0.1", client.port)


@pytest.mark.parametrize("owned", [True, False])
def test_a_sponsor_admits_its_own_processes_and_no_other_of_its_host(owned):
    with served() as (guarded, client):
        sponsor = Sponsor(guarded.endpoint, TOKEN.encode(), descendants=owned, redial=False)
        with contextlib.closing(sponsor):
            sponsor.wait(60)
            assert answers("127.0.0.1", client.port) == owned


def test_a_sponsor_needs_the_token():
    with served() as (guarded, client):
        with pytest.raises(OSError, match="refuses the token"):
            Sponsor(guarded.endpoint, b"another token", descendants=True, redial=False).wait(60)
        assert not answers("127.0.0.1", client.port)


def test_large_values_pass_and_idle_connections_block_no_client():
    with served(descendants=True) as (_, client), contextlib.ExitStack() as stack:
        at = ("127.0.0.1", client.port)
        idle = [stack.enter_context(socket.create_connection(at, 60)) for _ in range(UNPROVED + 10)]
        values = {str(key): os.urandom(6 << 20) for key in range(3)}
        relayed = dial(*at, 60)
        for key, value in values.items():
            relayed.set(key, value)
        assert relayed.multi_get(list(values)) == list(values.values())
        assert set(values) <= set(client.list_keys())
        assert answers(*at) and idle[0].recv(1) == b""


@pytest.mark.parametrize(
    ("host", "has_sock_diag"), [("127.0.0.1", True), ("::ffff:127.0.0.1", True), ("127.0.0.1", False)]
)
def test_a_descendants_connection_is_found_without_a_list_of_all_sockets(host, has_sock_diag, monkeypatch):
    """Searching all processes for each of 256 ranks took a launcher more than a minute."""
    if not has_sock_diag:
        monkeypatch.setattr("ftruntime.wire.descriptors._SOCK_DIAG", 99)
    searches, search = [], psutil.net_connections
    monkeypatch.setattr(psutil, "net_connections", lambda kind: searches.append(kind) or search(kind))
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        client = ["bash", "-c", f"exec 3<>/dev/tcp/{host}/{port}; read; exec 3>&-; echo; read"]
        with contextlib.ExitStack() as stack:
            children, sources = [], []
            for _ in range(3):
                child = subprocess.Popen(client, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
                children.append(stack.enter_context(child))
                accepted, source = server.accept()
                stack.enter_context(accepted)
                sources.append(source)
            assert all(owns_connection(source, port, True) for source in sources[:2])
            assert bool(searches) != has_sock_diag
            assert not owns_connection(("127.0.0.2", sources[0][1]), port, True)
            children[2].stdin.write(b"\n")
            children[2].stdout.readline()
            assert not owns_connection(sources[2], port, True)
