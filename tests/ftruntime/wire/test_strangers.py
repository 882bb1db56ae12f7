"""Tests that a peer without the token can neither crash a listening process nor lock its members out."""

import errno
import os
import socket

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ftruntime.wire import Dial, PeerIdentity, ends
from ftruntime.wire import handshake as h
from ftruntime.wire.frames import HEADER

from .pair import DECODE, TOKEN, Pair

HELLO = msgspec.msgpack.encode(h.Hello(PeerIdentity("rank", "job"), bytes(h.NONCE), bytes(32)))
DEEP = bytes([HELLO[0] + 1]) + HELLO[1:] + b"\x91" * 3000 + b"\xc0"  # one more field: arrays in arrays
NO_TEXT = HELLO.replace(b"rank", b"\xff\xfe\xff\xfe")


@pytest.fixture(scope="module")
def pair():
    return Pair().up()


def _dialled(pair):
    at = pair.listener.endpoint
    return socket.create_connection((at.host, at.port))


def _cut_off(pair, sock):
    sock.setblocking(False)
    pair.until(lambda: _is_over(sock))


def _is_over(sock):
    try:
        while sock.recv(4096):
            pass
    except BlockingIOError:
        return False
    except OSError:
        pass
    return True


def _another_member(pair):
    """One that comes now is let in."""
    met, who = [], PeerIdentity("rank", "job", 2, 0)
    Dial(pair.loop, pair.listener.endpoint, TOKEN, who, DECODE, lambda c, _: met.append(c), met.append)
    pair.until(lambda: met)
    assert not isinstance(met[0], str), met[0]
    met[0].close()


@pytest.mark.parametrize("body", [DEEP, NO_TEXT, b""])
def test_an_unreadable_body_ends_only_its_senders_connection(pair, body):
    with _dialled(pair) as liar:
        liar.sendall(HEADER.pack(len(body), 0) + body)
        _cut_off(pair, liar)
    _another_member(pair)


def _spoilt(at, some):
    return HELLO[:at] + some + HELLO[at + len(some) :]


VALUES = st.recursive(
    st.none() | st.integers(-(2**63), 2**64 - 1) | st.binary(max_size=40) | st.text(max_size=20),
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
)
BODIES = (
    st.binary(max_size=200)
    | VALUES.map(msgspec.msgpack.encode)
    | st.builds(_spoilt, st.integers(0, len(HELLO)), st.binary(max_size=6))
)


@settings(max_examples=100)
@given(body=BODIES)
def test_no_bytes_sent_before_authentication_crash_a_listener(pair, body):
    with _dialled(pair) as stranger:
        stranger.sendall(HEADER.pack(len(body), 0) + body)
        _cut_off(pair, stranger)


def test_silent_unauthenticated_connections_lock_no_member_out(pair, monkeypatch):
    monkeypatch.setattr(ends, "UNPROVED", 3)
    monkeypatch.setattr(h, "PATIENCE_S", 600.0)
    strangers = [_dialled(pair) for _ in range(9)]
    _cut_off(pair, strangers[0])
    _another_member(pair)
    for stranger in strangers:
        stranger.close()


def test_a_process_out_of_descriptors_pauses_before_accepting_more(pair, monkeypatch):
    """Its loop would else spin, as somebody is always waiting."""
    tried = []

    def full(sock):
        tried.append(sock)
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    with monkeypatch.context() as patched, _dialled(pair):
        patched.setattr(socket.socket, "accept", full)
        for _ in range(100):
            pair.loop.after(0.0, lambda: None)
            pair.loop.turn()
    assert 0 < len(tried) < 50
    _another_member(pair)


def test_a_process_out_of_descriptors_fails_to_dial_and_keeps_running(pair, monkeypatch):
    def full(*_):
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    failed = []
    with monkeypatch.context() as patched:
        patched.setattr(socket, "socket", full)
        Dial(
            pair.loop, pair.listener.endpoint, TOKEN, PeerIdentity("rank", "job"), DECODE, None, failed.append
        )
    pair.until(lambda: failed)
    assert failed == ["Too many open files"]
