"""Runs the wire conformance suite on each of FTAR's wires, with further tests for nixl."""

import os
import socket
from contextlib import suppress

import msgspec
import psutil
import pytest
import torch

from conformance.wires import WireConformance
from conformance.wires.suite import End, until
from ftruntime.ftar.transport.nixl_wire import EARLY, NUMBER, NixlCard, _Stream
from ftruntime.ftar.transport.wire import Gone, WireError, encode
from ftruntime.ftar.transport.wire_errors import error_class, is_dead
from ftruntime.protocol.errors import ErrorClass
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.messages import Ack, Chunk
from tests.ftruntime.ftar.memory_wire import MemoryWire, Net


@pytest.mark.quick
class TestMemoryWire(WireConformance):
    @pytest.fixture
    def make(self):
        net = Net()
        return lambda *arguments: MemoryWire(net, *arguments)


class TestNixlWire(WireConformance):
    @pytest.fixture
    def make(self):
        pytest.importorskip("nixl", reason="pip install 'fthsdp[rdma]' brings nixl")
        from ftruntime.ftar.transport.nixl_wire import NixlWire

        return NixlWire

    def test_an_unreachable_neighbour_is_not_a_local_fault(self, pair):
        one, other = pair
        card = msgspec.msgpack.decode(other.wire.card, type=NixlCard)
        for metadata in (b"", b"nonsense", card.metadata[:-9]):
            spoilt = msgspec.structs.replace(card, agent="another", metadata=metadata)
            with pytest.raises(WireError) as refused:
                one.wire.meet(MemberId(2, 1), encode(spoilt))
            assert error_class(str(refused.value)) is ErrorClass.PEER_LOST
            assert not is_dead(str(refused.value)), "it may live, and write here"

    def test_revoked_slots_can_be_used_again(self, pair, monkeypatch):
        """Neighbours of a network card would refuse another key for memory that they know (!)."""
        one, other = pair
        agent, registered = other.wire._agent, []
        register = agent.register_memory
        monkeypatch.setattr(agent, "register_memory", lambda slots: registered.append(1) or register(slots))
        first, second = other.received, torch.zeros_like(other.received)
        for number, slots in enumerate([first, second, first, second], 1):
            other.wire.revoke(slots)
            one.wire.meet(other.me, other.wire.card)
            one.fill(1, number)
            one.wire.write(other.me, 1, 64, Chunk(number, 1, 0, True))
            until(pair, lambda number=number: Chunk(number, 1, 0, True) in other.words, "a write")
            assert torch.equal(slots[1, :64], one.sent[1, :64])
        assert len(registered) == 1, "the first ones were known"

    @pytest.mark.parametrize("call", ["write", "credit"])
    def test_a_connection_ends_with_the_first_transfer_that_fails(self, pair, monkeypatch, call):
        """It refuses all that come later: an attempt more would fail as well, and so would each credit."""
        one, other = pair
        monkeypatch.setattr(one.wire._agent, "transfer", lambda transfer: "ERR")
        if call == "write":
            one.wire.write(other.me, 0, 64, Chunk(1, 1, 0, True))
        else:
            one.wire.credit(other.me, Ack(1, 1, 1))
        until(pair, lambda: bool(one.of(Gone)), "the end of the connection")

    def test_pings_do_not_displace_buffered_messages(self, pair, make):
        """Whoever has not heard of a peer keeps its words until it has."""
        one, _ = pair
        late = End(make, 2)
        try:
            one.wire.meet(late.me, late.wire.card)
            one.wire.tell(late.me, Ack(1, 1, 1))
            for _ in range(200):
                one.wire.feel(late.me)
                assert not one.wire.poll() + late.wire.poll()
            late.wire.meet(one.me, one.wire.card)
            until((one, late), lambda: bool(late.words), "the word before them")
        finally:
            late.wire.close()


def test_the_next_message_in_order_is_accepted_even_when_the_buffer_is_full():
    stream, words = _Stream(), [NUMBER.pack(1, number) + b"word" for number in range(EARLY + 1)]
    assert not any(stream.take(word) for word in words[:0:-1])
    assert len(stream.take(words[0])) == len(words)


class TestNixlWireOverTcp(TestNixlWire):
    """What it does between machines without a network card for it."""

    @pytest.fixture(autouse=True)
    def tcp(self, monkeypatch):
        monkeypatch.setenv("UCX_TLS", "tcp")

    def test_a_broken_connection_is_reestablished(self, pair):
        one, other = pair
        one.wire.write(other.me, 0, 64, Chunk(1, 1, 0, True))
        until(pair, lambda: bool(other.words), "the word of a write")
        broken = break_connections()
        assert broken
        until(pair, lambda: bool(one.of(Gone)) or one.wire.feel(other.me), "the end of the connection")
        one.fill(1, 3)
        one.wire.meet(other.me, other.wire.card)
        one.wire.write(other.me, 1, 64, Chunk(2, 1, 0, True))
        until(pair, lambda: Chunk(2, 1, 0, True) in other.words, "a write after it")
        assert torch.equal(other.received[1, :64], one.sent[1, :64])


def break_connections():
    """As a network that fails: how many connections of this process were shut."""
    shut = 0
    for at in psutil.Process().net_connections("tcp"):
        # The transport's own thread may have closed it by now.
        with suppress(OSError), socket.socket(fileno=os.dup(at.fd)) as end:
            end.getpeername()
            end.shutdown(socket.SHUT_RDWR)
            shut += 1
    return shut
