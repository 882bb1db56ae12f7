"""Chooses the network interface and address that a rank uses, since a slow one would slow training."""

import ipaddress
import os
import socket

import psutil

from ftruntime.protocol.errors import ConfigError

from .ends import Endpoint, family
from .names import addresses


class UnknownHost(ConfigError):
    """Raised for a host name that does not resolve now, but may later."""


def resolve(host: str, port: int) -> Endpoint:
    """Return the numeric endpoint of ``host``. Raises UnknownHost if it has no address."""
    try:
        return Endpoint(addresses(host, port)[0], port)
    except OSError as error:
        raise UnknownHost(str(error)) from None


def local_address(wanted: str, towards: Endpoint | None = None) -> str:
    """Return the address of this machine at which to listen.

    ``wanted`` is an interface ("eth1"), a network ("10.1.0.0/16", "fd00::/8") or an address. If it is "", the
    result is the address from which the system would reach ``towards``.

    Raises ConfigError, listing the interfaces, if nothing fits, and UnknownHost if ``towards`` does not
    resolve yet.
    """
    if not wanted:
        return _towards(towards)
    known = _addresses()
    if wanted in known:
        return known[wanted][0]
    try:
        network = ipaddress.ip_network(wanted, strict=False)
    except ValueError:
        network = None
    if network is not None and network.version == 4 and network.is_loopback and network.num_addresses == 1:
        return str(network[0])  # all of 127.0.0.0/8 is this machine, although only one address is listed
    fitting = [a for a in own_addresses() if network is not None and ipaddress.ip_address(a) in network]
    if not fitting:
        there = ", ".join(f"{name} ({' '.join(addresses)})" for name, addresses in sorted(known.items()))
        raise ConfigError(f"interface {wanted!r} fits no address of this machine; there are: {there}")
    return fitting[0]


def own_addresses() -> list[str]:
    """Return the addresses of all interfaces of this machine."""
    return [address for addresses in _addresses().values() for address in addresses]


def interface_name(address: str) -> str:
    """Return the network interface that has ``address``, or "lo" if none lists it, as for loopback ones."""
    return next((name for name, own in _addresses().items() if address in own), "lo")


def confine_libraries(address: str) -> None:
    """Restrict gloo to the network interface of ``address``, unless the user has configured it."""
    os.environ.setdefault("GLOO_SOCKET_IFNAME", interface_name(address))


def _towards(endpoint: Endpoint | None) -> str:
    if endpoint is None:
        return "127.0.0.1"
    try:
        found = addresses(endpoint.host, endpoint.port)
    except OSError as error:
        raise UnknownHost(str(error)) from None
    reason = ""
    for host in found:
        with socket.socket(family(host), socket.SOCK_DGRAM) as probe:
            try:
                probe.connect((host, endpoint.port))  # sends nothing: it asks for the route
                return str(probe.getsockname()[0])
            except OSError as error:
                reason = reason or error.strerror or str(error)
    raise ConfigError(f"there is no route to {endpoint}: {reason}")


def _addresses() -> dict[str, list[str]]:
    """Return the addresses of each interface, except link-local ones that need a ``%scope`` suffix."""
    found: dict[str, list[str]] = {}
    for name, entries in psutil.net_if_addrs().items():
        for entry in entries:
            internet = entry.family in (socket.AF_INET, socket.AF_INET6)
            if internet and "%" not in entry.address:
                found.setdefault(name, []).append(entry.address)
    return found
