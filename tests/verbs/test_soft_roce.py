"""Shows where Soft-RoCE differs from a NIC (README.md)."""

import time

import pytest
import torch

from ftruntime.ftar.transport.nixl_wire import NixlWire
from ftruntime.ftar.transport.wire import Gone
from ftruntime.protocol.ids import MemberId

from .hosts import Host
from .network import NICS

PING_S = 0.1  # as often as the C++ loop repeats its counts
RETRIES_S = 10  # longer than a first attempt and six retries, of about a second each


class End:
    """One end of a connection of FTAR's transport."""

    def __init__(self, replica):
        self._wire = NixlWire(MemberId(replica, 1), *torch.zeros(2, 1, 64, dtype=torch.uint8))
        self._peer = MemberId(1 - replica, 1)

    def card(self):
        return self._wire.card

    def meet(self, card):
        self._wire.meet(self._peer, card)

    def pings(self, seconds):
        """Keep pinging the peer, and return whether the connection has lasted."""
        for _ in range(round(seconds / PING_S)):
            self._wire.feel(self._peer)
            if any(isinstance(event, Gone) for event in self._wire.poll()):
                return False
            time.sleep(PING_S)
        return True


@pytest.fixture
def ends():
    return [Host(NICS[replica], End, replica) for replica in range(2)]


def test_a_dead_peer_shows_only_after_the_pings_have_stopped(ends):
    one, other = ends
    one.call("meet", other.call("card"))
    other.call("meet", one.call("card"))
    other.begin("pings", 2)
    assert one.call("pings", 2) and other.result()
    other.kill()
    retries = one.nic.counter("completer_retry_err")
    assert one.call("pings", RETRIES_S)
    assert one.nic.counter("completer_retry_err") == retries
    time.sleep(RETRIES_S)
    assert one.nic.counter("completer_retry_err") > retries
    assert not one.call("pings", 1)
