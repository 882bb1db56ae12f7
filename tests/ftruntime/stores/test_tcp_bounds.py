"""Tests that calls to a TCPStore time out, although torch itself waits as long as the connection is open."""

import contextlib
import socket
import threading

import pytest
from torch.distributed import TCPStore

from ftruntime.stores.tcp import line


class Silent:
    """A way to ``port`` on which nothing passes any more once ``stands`` is set."""

    def __init__(self, port: int) -> None:
        self.stands, self._port = threading.Event(), port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near, far = self._listener.accept()[0], socket.create_connection(("127.0.0.1", self._port))
                for one, other in ((near, far), (far, near)):
                    threading.Thread(target=self._carry, args=(one, other), daemon=True).start()

    def _carry(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(4096):
                if not self.stands.is_set():
                    target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        self._listener.close()


@pytest.fixture
def way():
    server = TCPStore("localhost", 0, is_master=True, wait_for_workers=False)
    made = Silent(server.port)
    yield made
    made.close()


@pytest.mark.parametrize(
    "call",
    [
        lambda store: store.check(["key"]),
        lambda store: store.get("key"),
        lambda store: store.add("key", 1),
        lambda store: store.compare_set("key", "", "value"),
        lambda store: store.multi_get(["key"]),
    ],
    ids=["check", "get", "add", "compare_set", "multi_get"],
)
@pytest.mark.real_time
def test_a_call_times_out_when_the_stores_host_stalls(way, call):
    store = line.dial("127.0.0.1", way.port, 2.0)  # far longer than an answer takes on a busy machine
    store.set("key", "value")
    assert store.check(["key"])
    way.stands.set()
    with pytest.raises(RuntimeError):
        call(store)


@pytest.mark.real_time
def test_dialling_a_stalled_host_fails_in_bounded_time(way, monkeypatch):
    monkeypatch.setattr(line, "DIAL_S", 0.2)
    way.stands.set()
    with pytest.raises(RuntimeError):
        line.dial("127.0.0.1", way.port, 0.1)
