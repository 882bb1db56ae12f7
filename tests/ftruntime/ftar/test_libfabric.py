"""No call waits for a dead peer on libfabric. These tests need a host on which nixl's plug-in starts, and
FTHSDP_NIXL_BACKEND=libfabric, with which the other tests of nixl use it too."""

import signal
import subprocess
import sys
import time

import pytest
import torch

from ftruntime.ftar.transport import libfabric
from ftruntime.ftar.transport.nixl_wire import NixlWire
from ftruntime.ftar.transport.wire import Done, Failed, Gone, Quiet, WireError
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ids import MemberId

on_libfabric = pytest.mark.skipif(not libfabric.is_chosen(), reason="needs FTHSDP_NIXL_BACKEND=libfabric")
pytestmark = pytest.mark.timeout(55)  # nixl itself would give a handshake up after a minute
PEER = MemberId(1, 1)
PROGRAM = """
import sys, torch
from ftruntime.ftar.transport.nixl_wire import MemberId, NixlWire
wire = NixlWire(MemberId(1, 1), *torch.zeros(2, 4, 64, dtype=torch.uint8))
print(wire.card.hex(), flush=True)
sys.stdin.read()
"""


def wire_of(replica):
    return NixlWire(MemberId(replica, 1), *torch.zeros(2, 4, 64, dtype=torch.uint8))


def has_written(wire, peer):
    number = wire.write(peer, 0, 64, Quiet(1, 1))
    while True:
        for event in wire.poll():
            if isinstance(event, Done | Failed) and event.write == number:
                return isinstance(event, Done)


@pytest.fixture
def peer():
    with subprocess.Popen([sys.executable, "-c", PROGRAM], stdin=-1, stdout=-1, text=True) as process:
        yield process, bytes.fromhex(process.stdout.readline())
        process.kill()


def test_an_unknown_back_end_is_refused(monkeypatch):
    monkeypatch.setenv(libfabric.VARIABLE, "efa")
    with pytest.raises(ConfigError, match="is 'efa': write ucx or libfabric"):
        wire_of(0)


@on_libfabric
@pytest.mark.parametrize("how", ["messages", "writes"])
def test_a_killed_peer_is_given_up_and_another_is_still_reached(peer, how):
    process, card = peer
    wire, other = wire_of(0), wire_of(2)
    wire.meet(PEER, card)
    assert has_written(wire, PEER)
    process.kill()
    process.wait()
    while how == "messages" and not any(isinstance(event, Gone) for event in wire.poll()):
        wire.feel(PEER)
        time.sleep(0.01)
    while how == "writes" and has_written(wire, PEER):
        time.sleep(0.01)
    wire.meet(other.me, other.card)
    assert has_written(wire, other.me)
    wire.close()
    other.close()


@on_libfabric
@pytest.mark.real_time
def test_a_stopped_peer_is_not_waited_for_and_is_met_when_it_runs_again(peer):
    process, card = peer
    wire = wire_of(0)
    process.send_signal(signal.SIGSTOP)
    with pytest.raises(WireError, match="has not answered within 2 s"):
        wire.meet(PEER, card)
    process.send_signal(signal.SIGCONT)
    time.sleep(1)
    wire.meet(PEER, card)
    assert has_written(wire, PEER)
    wire.part(PEER)
    wire.meet(PEER, card)
    assert has_written(wire, PEER)
    wire.close()
