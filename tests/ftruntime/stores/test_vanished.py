"""Tests hosts that vanish without sending any packet to close their connections."""

import socket

import pytest

from ftruntime.protocol import store as s
from ftruntime.stores import StoreCallbacks, client
from ftruntime.stores.client import EmbeddedClient
from ftruntime.wire import Loop, PeerIdentity
from tests.ftruntime.driver.namespace import STORE, address, namespace
from tests.ftruntime.wire.pair import Pair, turn_until

from .served import TOKEN, start_store


@pytest.mark.real_time
def test_a_store_whose_host_has_vanished_is_dialled_again(tmp_path, monkeypatch):
    monkeypatch.setattr(client, "SILENT_S", 0.3)
    callbacks = StoreCallbacks(lambda *_: None, lambda _: None, lambda _: None)
    with namespace() as network:
        process, endpoint = start_store(tmp_path)
        try:
            loop = Loop()
            member = EmbeddedClient(
                loop, endpoint, TOKEN.encode(), PeerIdentity("rank", "job"), callbacks, address(0)
            )
            turn_until(loop, lambda: member.up)
            network.cut(STORE, [address(0)])
            member.ask(1, s.Read(True))
            turn_until(loop, lambda: not member.up)
            network.heal()
            turn_until(loop, lambda: member.up)
            member.close()
        finally:
            process.kill()
            process.wait()
            process.stdout.close()


def test_both_ends_probe_a_silent_peer_with_keepalives():
    pair = Pair().up()
    for end in (pair.near, pair.far):
        assert end.sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
        assert end.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 30
