"""Tests the handshake against wrong tokens, other jobs, replays and silent peers."""

import os
import socket
import tomllib
from pathlib import Path

import pytest

from ftruntime.protocol.errors import ConfigError
from ftruntime.wire import Dial, Frame, Listener, Loop, PeerIdentity, checked_token, local_address, resolve
from ftruntime.wire import handshake as h
from ftruntime.wire.frames import HEADER

from .pair import TOKEN, Pair


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_both_ends_learn_each_others_identity(host):
    pair = Pair(host).up()
    assert (pair.who["near"].replica, pair.who["far"].replica) == (1, 0)
    assert pair.near.limit == h.MAX_BODY


def test_a_peer_with_another_token_gets_no_data():
    pair = Pair(near_token=b"a token of somebody else")
    pair.until(lambda: pair.failed)
    assert "it refuses the token: set FTHSDP_TOKEN" in pair.failed[0]
    assert pair.near is None and pair.far is None


def test_an_acceptor_without_the_token_is_rejected():
    pair = Pair(far_token=b"a token of somebody else")
    pair.until(lambda: pair.failed)
    assert pair.near is None


def test_another_job_is_refused():
    pair = Pair(dialled_job="other")
    pair.until(lambda: pair.failed)
    assert "it serves job 'job', not 'other'" in pair.failed[0]
    assert pair.far is None


def test_a_peer_of_another_release_is_refused_for_good(monkeypatch):
    def accept_as_0_11(self):
        self._connection.on_message = self._hello
        self._connection.send(Frame(h.Challenge(1, self._nonce)))

    monkeypatch.setattr(h.Handshake, "accept", accept_as_0_11)
    pair = Pair()
    pair.until(lambda: pair.failed)
    assert h.is_refusal(pair.failed[0]) and "install one release on all hosts" in pair.failed[0]
    assert pair.near is None and pair.far is None


def test_each_release_raises_the_version_of_the_handshake():
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    major, minor = map(int, project["version"].split(".")[:2])
    assert 100 * major + minor <= h.VERSION


def test_a_proof_is_valid_for_one_role_nonce_and_identity_only():
    who, a, b = h.PeerIdentity("rank", "job", 1), os.urandom(16), os.urandom(16)
    proof = h.prove(TOKEN, "dialer", a, b, who)
    others = [
        h.prove(TOKEN, "acceptor", a, b, who),
        h.prove(TOKEN, "dialer", b, a, who),
        h.prove(TOKEN, "dialer", a, b, h.PeerIdentity("rank", "job", 2)),
        h.prove(b"another token, as long", "dialer", a, b, who),
    ]
    assert proof not in others and len(set(others)) == 4


def test_a_silent_peer_is_disconnected(monkeypatch):
    pair = Pair().up()
    monkeypatch.setattr(h, "PATIENCE_S", 0.05)  # only now, since the pair's own handshake may take longer
    with socket.create_connection((pair.listener.endpoint.host, pair.listener.endpoint.port)) as silent:
        silent.setblocking(False)
        pair.until(lambda: _is_over(silent))


def test_a_patient_loop_waits_longer_for_a_handshake(monkeypatch):
    monkeypatch.setattr(h, "PATIENCE_S", 5e-5)
    loop, ended = Loop(), []
    loop.patience = 4e5
    who = PeerIdentity("rank", "job")
    listener = Listener(loop, "127.0.0.1", 0, b"t" * 16, lambda: who, print, lambda *_: None)
    Dial(loop, listener.endpoint, b"t" * 16, who, print, lambda *_: ended.append(""), ended.append)
    while not ended:
        loop.turn()
    listener.close()
    assert ended == [""]


def test_a_long_body_is_not_read_before_authentication():
    pair = Pair().up()
    with socket.create_connection((pair.listener.endpoint.host, pair.listener.endpoint.port)) as liar:
        liar.sendall(HEADER.pack(h.LIMIT + 1, 0))
        liar.setblocking(False)
        pair.until(lambda: _is_over(liar))


def test_no_payload_is_read_before_authentication():
    pair = Pair().up()
    with socket.create_connection((pair.listener.endpoint.host, pair.listener.endpoint.port)) as liar:
        hello = bytes(Frame(h.Hello(h.PeerIdentity("rank", "job"), b"", b"")).views[0])[HEADER.size :]
        liar.sendall(HEADER.pack(len(hello), 1) + hello)
        liar.setblocking(False)
        pair.until(lambda: _is_over(liar))
    assert pair.heard["far"] == []


def test_messages_before_authentication_are_not_delivered():
    pair = Pair().up()
    with socket.create_connection((pair.listener.endpoint.host, pair.listener.endpoint.port)) as liar:
        liar.sendall(bytes(Frame(h.Welcome(h.PeerIdentity("rank", "job"), b"")).views[0]))
        liar.setblocking(False)
        pair.until(lambda: _is_over(liar))
    assert pair.heard["far"] == []


def _is_over(sock):
    try:
        while True:
            if not sock.recv(4096):
                return True
    except BlockingIOError:
        return False
    except OSError:
        return True


@pytest.mark.parametrize("token", ["", "   ", "short"])
def test_a_token_that_could_be_guessed_is_refused(token):
    with pytest.raises(ConfigError, match="at least 16"):
        checked_token(token)


def test_the_interface_can_be_chosen():
    assert local_address("lo") in ("127.0.0.1", "::1")
    assert local_address("127.0.0.0/8") == local_address("127.0.0.1") == "127.0.0.1"
    assert local_address("", resolve("127.0.0.1", 80)) == "127.0.0.1"
    with pytest.raises(ConfigError, match=r"fits no address of this machine; there are: .*lo"):
        local_address("eth-nowhere")
    with pytest.raises(ConfigError, match="has no address"):
        resolve("no-such-host.invalid", 1)
