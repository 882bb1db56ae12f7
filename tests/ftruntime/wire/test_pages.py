"""Tests payloads that are sent as references to their pages."""

import socket
import threading
from types import SimpleNamespace

import numpy as np
import pytest

from ftruntime.protocol import messages as m
from ftruntime.system.memory import Pool
from ftruntime.wire import Frame, pages

from .pair import Pair


@pytest.fixture(params=["allowed", "forbidden"])
def system(request, monkeypatch):
    monkeypatch.setattr(pages, "_of_thread", threading.local())
    if request.param == "forbidden":
        monkeypatch.setattr(pages, "_libc", SimpleNamespace(vmsplice=lambda *_: -1))


def test_lent_payloads_of_two_connections_arrive_whole_and_in_order_through_full_sockets(system):
    """The connections share a pipe, in which nothing may stay that a full socket has not taken."""
    pool, pairs, expected = Pool(), [Pair().up(), Pair().up()], [[], []]
    draw = np.random.default_rng(0)
    for pair, frames in zip(pairs, expected, strict=True):
        pair.near.sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 200_000)
        pair.far.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 200_000)  # or it may grow to take all
        pair.far.landing = lambda message, size: memoryview(bytearray(size))
        for seq, size in enumerate([(3 << 20) + 5, 1, 1 << 20]):
            block = pool.take(4 << 20)[7 : 7 + size]
            block[:] = draw.integers(0, 256, size, np.uint8)
            frames += [(m.Chunk(1, 1, seq, False), block), (m.Ack(1, 1, seq), None)]
            pair.near.send(Frame(frames[-2][0], (block.data,), lent=True))
            pair.near.send(Frame(frames[-1][0]))
        assert pair.near.queued
    for pair, frames in zip(pairs, expected, strict=True):
        pair.until(lambda pair=pair: len(pair.heard["far"]) == 6)
        for (message, payload), (sent, block) in zip(pair.heard["far"], frames, strict=True):
            assert message == sent and (block is None or bytes(payload) == block.tobytes())


def test_a_peer_that_ends_during_a_lent_payload_is_lost(system):
    pair = Pair().up()
    pair.near.send(Frame(m.Chunk(1, 1, 0, False), (Pool().take(32 << 20).data,), lent=True))
    pair.far.close()
    pair.until(lambda: pair.lost["near"])
