"""Frames over real sockets: order, payloads, limits, and how the end of a connection is seen."""

import contextlib
import os
import random
import socket
from itertools import pairwise

import numpy as np
import pytest

from ftruntime.protocol import messages as m
from ftruntime.wire import Frame
from ftruntime.wire.connection import SOCKET_BUFFER, Connection, allowed, tune
from ftruntime.wire.frames import FrameError

from .pair import DECODE, Pair


def _ack(count):
    return m.Ack(7, 1, count)


def test_messages_arrive_in_order_in_both_directions():
    pair = Pair().up()
    for count in range(500):
        pair.near.send(Frame(_ack(count)))
        pair.far.send(Frame(_ack(-count)))
    pair.until(lambda: len(pair.heard["far"]) == 500 == len(pair.heard["near"]))
    assert [message.count for message, _ in pair.heard["far"]] == list(range(500))
    assert [message.count for message, _ in pair.heard["near"]] == [-n for n in range(500)]


@pytest.mark.parametrize("turn", [1, 7])
def test_messages_that_the_socket_takes_only_in_part_arrive_whole_and_in_order(turn):
    pair = Pair().up()
    pair.near.turn = turn
    for count in range(20):
        pair.near.send(Frame(_ack(count)))
    pair.until(lambda: len(pair.heard["far"]) == 20)
    assert [message.count for message, _ in pair.heard["far"]] == list(range(20))
    assert pair.near.queued == 0


@pytest.mark.parametrize("size", [1, 8, 65_535, 65_536, 65_537, 9_000_001])
def test_a_payload_lands_in_the_buffer_that_the_receiver_chooses(size):
    pair, content = Pair().up(), random.Random(size).randbytes(size)
    memory = bytearray(size)
    pair.far.landing = lambda message, length: memoryview(memory)[:length]
    pair.near.send(Frame(_ack(1)))
    pair.near.send(Frame(m.Chunk(7, 1, 0, True), (content[: size // 2], content[size // 2 :])))
    pair.near.send(Frame(_ack(2)))
    pair.until(lambda: len(pair.heard["far"]) == 3)
    assert [type(message) for message, _ in pair.heard["far"]] == [m.Ack, m.Chunk, m.Ack]
    assert memory == content


def test_an_unwanted_payload_is_thrown_away_with_its_message():
    pair = Pair().up()
    pair.near.send(Frame(m.Chunk(7, 1, 0, True), (bytes(3_000_000),)))
    pair.near.send(Frame(_ack(2)))
    pair.until(lambda: pair.heard["far"])
    assert [message.count for message, _ in pair.heard["far"]] == [2]


def test_a_frame_can_be_withdrawn_before_its_sending_begins():
    pair = Pair().up()
    memory = bytearray(32 << 20)
    pair.far.landing = lambda message, length: memoryview(memory)[:length]
    done = []
    for seq in range(4):
        chunk = m.Chunk(7, 1, seq, False)
        pair.near.send(Frame(chunk, (bytes(32 << 20),), tag=7, done=lambda seq=seq: done.append(seq)))
    assert not pair.near.withdraw(7)  # the first is larger than any buffer of a socket: it has begun
    pair.near.send(Frame(_ack(5)))
    pair.until(lambda: len(pair.heard["far"]) == 2)
    assert [getattr(message, "seq", -1) for message, _ in pair.heard["far"]] == [0, -1]
    assert done == [0] and pair.near.queued == 0


def test_a_reset_is_reported_once_and_not_from_within_send():
    pair = Pair().up()
    pair.far.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
    pair.far.close()
    pair.near.send(Frame(_ack(1)))
    pair.near.send(Frame(_ack(2)))
    assert pair.lost["near"] == []
    pair.until(lambda: pair.lost["near"])
    pair.loop.call(lambda: None)
    pair.loop.turn()
    assert len(pair.lost["near"]) == 1 and not pair.near.open


def test_a_peer_that_closes_is_detected():
    pair = Pair().up()
    pair.far.close()
    pair.until(lambda: pair.lost["near"])
    assert pair.lost["near"] == ["closed by the peer"]


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"\xff\xff\xff\xff\0\0\0\0", "longer than"),
        (b"\3\0\0\0\0\0\0\0\xc1\xc1\xc1", "no message"),
        (b"\1\0\0\0\0\0\0\0\x90", "no message"),
    ],
)
def test_malformed_bytes_end_the_connection(content, reason):
    pair = Pair().up()
    pair.far.sock.sendall(content)
    pair.until(lambda: pair.lost["near"])
    assert reason in pair.lost["near"][0]


def test_random_bytes_never_raise():
    draw = random.Random(5)
    for _ in range(50):
        pair = Pair().up()
        pair.far.sock.sendall(draw.randbytes(draw.randrange(1, 400)))
        pair.far.close()
        pair.until(lambda pair=pair: pair.lost["near"])


def test_a_frame_that_is_too_large_is_refused_by_the_sender():
    with pytest.raises(FrameError, match="larger than a frame can be"):
        Frame(m.Chunk(1, 1, 0, False, bytes(65 << 20)))


@pytest.mark.slow
def test_connections_leave_no_descriptors_behind():
    pair = Pair().up()
    own = set()
    for _ in range(50):
        ends = []
        for sock in _tcp_pair():
            own.add(os.readlink(f"/proc/self/fd/{sock.fileno()}"))
            ends.append(Connection(pair.loop, sock, DECODE))
        ends[0].send(Frame(_ack(1)))
        ends[0].close()
        ends[1].close()
    for descriptor in os.listdir("/proc/self/fd"):  # no count: threads of other tests open and close theirs
        with contextlib.suppress(FileNotFoundError):
            assert os.readlink(f"/proc/self/fd/{descriptor}") not in own


def _tcp_pair():
    with socket.create_server(("127.0.0.1", 0)) as server:
        near = socket.create_connection(server.getsockname())
        far, _ = server.accept()
    return near, far


@pytest.mark.parametrize(("limit", "asked"), [(212_992, False), (SOCKET_BUFFER, True)])
def test_socket_buffers_are_left_to_the_kernel_if_its_limit_is_small(monkeypatch, limit, asked):
    monkeypatch.setattr("ftruntime.wire.connection.allowed", lambda name: limit)
    with socket.socket() as sock, socket.socket() as plain:
        usual = plain.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)
        tune(sock)
        assert (sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) != usual) == asked


@pytest.mark.parametrize("source", ["127.0.0.1", "127.0.0.2"])
def test_congestion_control_is_changed_only_for_a_peer_at_the_same_address(source):
    def algorithm(sock):
        return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0")

    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname(), source_address=(source, 0)) as sock,
    ):
        tune(sock)
        assert algorithm(sock) == (b"reno" if source == "127.0.0.1" else algorithm(server))


def test_sockets_are_not_tuned_if_the_kernels_limits_are_unknown(tmp_path):
    (tmp_path / "rmem_max").write_text("212992\n")
    assert allowed("rmem_max", tmp_path) == 212_992 and allowed("wmem_max", tmp_path) == 0


def test_a_connection_with_much_to_send_does_not_starve_others():
    pair = Pair().up()
    pair.near.turn = 4096
    frames = [Frame(_ack(count)) for count in range(2000)]
    size = sum(frame.size for frame in frames)
    pair.near.send_all(frames)
    assert size - 4096 - frames[0].size <= pair.near.queued < size
    pair.until(lambda: len(pair.heard["far"]) == len(frames))
    assert [message.count for message, _ in pair.heard["far"]] == list(range(len(frames)))
    assert pair.near.queued == 0


def test_a_long_payload_does_not_starve_other_connections():
    """A joiner that took in whole ranges at a time heard of rounds when they were over, and never got in."""
    pair, turn = Pair().up(), 1 << 16
    memory, seen = np.zeros(5_000_000, np.uint8), [0]
    pair.far.turn = turn
    pair.far.landing = lambda message, length: memoryview(memory)
    pair.near.send(Frame(m.Chunk(7, 1, 0, True), (b"\1" * len(memory),)))
    while not pair.heard["far"]:
        pair.loop.turn()
        seen.append(int(np.count_nonzero(memory)))
    assert max(later - sooner for sooner, later in pairwise(seen)) <= turn
