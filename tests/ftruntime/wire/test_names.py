"""Tests that a host name is resolved at each dial, and that all of its addresses are tried."""

import socket

import pytest

from ftruntime.protocol.errors import ConfigError
from ftruntime.wire import Dial, Endpoint, PeerIdentity, UnknownHost, local_address

from .pair import DECODE, TOKEN, Pair

NAME = "store-0.a-job"


@pytest.fixture
def known(monkeypatch):
    """What NAME stands for; the system knows all other names."""
    addresses, real = [], socket.getaddrinfo

    def found(host, port, *more, **options):
        if host != NAME:
            return real(host, port, *more, **options)
        if not addresses:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, port)) for address in addresses]

    monkeypatch.setattr(socket, "getaddrinfo", found)
    return addresses


def _dial(pair):
    met, failed, at = [], [], Endpoint(NAME, pair.listener.endpoint.port)
    who = PeerIdentity("rank", "job", 2, 0)
    Dial(pair.loop, at, TOKEN, who, DECODE, lambda c, _: met.append(c), failed.append)
    pair.until(lambda: met or failed)
    return failed


def test_a_name_is_looked_up_at_each_dial_and_all_its_addresses_are_tried(known):
    pair = Pair().up()
    assert _dial(pair) == [f"host {NAME!r} has no address: Name or service not known"]
    known[:] = ["127.0.0.2"]  # nobody listens there
    assert _dial(pair) == ["connection refused"]
    known[:] = ["127.0.0.2", "127.0.0.1"]
    assert _dial(pair) == []


def test_the_next_address_is_tried_when_another_service_answers_at_the_first(known):
    pair = Pair().up()
    with socket.create_server(("127.0.0.2", pair.listener.endpoint.port)) as other:
        known[:] = ["127.0.0.2", "127.0.0.1"]
        other.settimeout(5)
        pair.loop.after(0.2, lambda: other.accept()[0].close())
        assert _dial(pair) == []


def test_a_named_interface_needs_no_address_of_the_store(known):
    assert local_address("127.0.0.1", Endpoint(NAME, 1)) == "127.0.0.1"
    with pytest.raises(UnknownHost, match="has no address") as reported:
        local_address("", Endpoint(NAME, 1))
    assert isinstance(reported.value, ConfigError)
    known[:] = ["127.0.0.1"]
    assert local_address("", Endpoint(NAME, 1)) == "127.0.0.1"
