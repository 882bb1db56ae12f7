"""Virtual TCP and selectors. Connections retransmit, time out and are reset, but are never full."""

import errno
import math
import selectors
import socket
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from types import SimpleNamespace
from typing import Any, Final

import psutil

from .kernel import Descriptor, Host, Process, Task, failure, kernel

LOOPBACK: Final = "127.0.0.1"
INTERFACE: Final = "eth0"
LATENCY_S: Final = 2e-4
RETRANSMIT_S: Final = 0.2  # doubles with each try
LONGEST_RETRANSMIT_S: Final = 120.0
GIVE_UP_S: Final = 925.0  # what tcp_retries2 amounts to
SHORT_WRITE_SHARE: Final = 0.01

Address = tuple[str, int]


class Network:
    """Holds the listening sockets and the present faults.

    cuts:    each returns whether it keeps two hosts apart
    delays:  each returns the seconds that it adds to what a socket sends
    spoils:  each returns the bytes that arrive in place of those that a socket sends
    """

    def boot(self) -> None:
        self.listeners: dict[tuple[Host, Address], Socket] = {}
        self.cuts: list[Callable[[Host, Host], bool]] = []
        self.delays: list[Callable[[Socket], float]] = []
        self.spoils: list[Callable[[Socket, bytes], bytes]] = []

    def connects(self, one: Host, other: Host) -> bool:
        if not (one.has_power and other.has_power):
            return False
        return one is other or not (self.cuts and any(cut(one, other) for cut in self.cuts))


network: Final = Network()


class Socket(Descriptor):
    """Replaces a non-blocking ``socket.socket``."""

    def __init__(self, *kind: int, process: Process | None = None) -> None:
        if kind[:1] == (socket.AF_NETLINK,):
            raise failure(errno.EAFNOSUPPORT)
        super().__init__(process)
        self.host = self.process.host
        self.peer: Socket | None = None
        self.has_dialled = False
        self._name: Address = self.host.address, 32768 + self.number % 28000
        self._options: dict[tuple[int, int], Any] = {}
        self._backlog: deque[Socket] | None = None
        self._received = bytearray()
        self._in_flight: deque[tuple[float, bytes]] = deque()  # with the time of arrival; empty bytes are FIN
        self._has_ended = False
        self._error = 0
        self._heard_s = kernel.now
        self._retransmissions = 0  # in a row that were not answered

    def setblocking(self, blocks: bool) -> None:
        assert not blocks, "blocking sockets are not simulated"

    def setsockopt(self, level: int, option: int, value: object) -> None:
        self._options[level, option] = value

    def getsockopt(self, level: int, option: int, size: int = 0) -> int | bytes:
        if (level, option) == (socket.IPPROTO_TCP, socket.TCP_INFO):
            return bytes((0, 0, self._retransmissions, 0))[:size]
        assert option == socket.SO_ERROR
        return self._error

    def getsockname(self) -> Address:
        return self._name

    def getpeername(self) -> Address:
        if self.peer is None:
            raise failure(errno.ENOTCONN)
        return self.peer._name

    def events(self) -> int:
        readable = self._received or self._has_ended or self._error or self._backlog
        writable = self.peer or self._error
        return (selectors.EVENT_READ if readable else 0) | (selectors.EVENT_WRITE if writable else 0)

    def fail(self, code: int) -> None:
        self._error = self._error or code
        self._in_flight.clear()
        self.notify()

    def __enter__(self) -> Socket:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the socket. What was sent still arrives, unless the host has lost its power."""
        if self.number < 0:
            return
        super().close()
        if self._backlog is not None:
            del network.listeners[self.host, self._name]
            for waiting in self._backlog:
                waiting.close()
        elif not self.host.has_power:
            self.fail(errno.ECONNRESET)
        elif self.peer is not None and not self._error:
            self._transmit(b"")

    # -- connecting ----------------------------------------------------------------------------

    def bind(self, address: Address) -> None:
        self._name = address[0], address[1] or self._name[1]
        if (self.host, self._name) in network.listeners:
            raise failure(errno.EADDRINUSE)

    def listen(self, backlog: int = 0) -> None:
        self._backlog = deque()
        network.listeners[self.host, self._name] = self

    def accept(self) -> tuple[Socket, Address]:
        if not self._backlog:
            raise BlockingIOError
        accepted = self._backlog.popleft()
        return accepted, accepted.getpeername()

    def connect(self, address: Address) -> None:
        """Choose the route to ``address``, as for a datagram socket."""
        if address[0] not in kernel.hosts:
            self._name = LOOPBACK, self._name[1]

    def connect_ex(self, address: Address) -> int:
        self.has_dialled = True
        kernel.after(kernel.about(2 * LATENCY_S), partial(self._dial, address, 1.0))
        return errno.EINPROGRESS

    def _dial(self, address: Address, retry_s: float) -> None:
        host = kernel.hosts.get(address[0], self.host)
        listener = network.listeners.get((host, address))
        if self.number < 0:
            return
        if not network.connects(self.host, host):
            kernel.after(retry_s, partial(self._dial, address, 2 * retry_s))
        elif listener is None or listener._backlog is None:
            self.fail(errno.ECONNREFUSED)
        else:
            accepted = self.peer = Socket(process=listener.process)
            accepted.peer, accepted._name = self, address
            listener._backlog.append(accepted)
            listener.notify()
            self.notify()
            for end in (self, accepted) if host is not self.host else ():
                kernel.after(1.0, partial(end._keep_alive, 0))  # its options are set by then
            kernel.on_call()

    def _keep_alive(self, unanswered: int) -> None:
        """Probe an idle connection as Linux does, where TCP_USER_TIMEOUT overrides the number of probes."""
        peer, is_on = self.peer, self._options.get((socket.SOL_SOCKET, socket.SO_KEEPALIVE))
        if peer is None or self._is_gone or self._has_ended or not is_on:
            return
        idle_s, silent_s = self._option(socket.TCP_KEEPIDLE, 7200), kernel.now - self._heard_s
        timeout_s = self._option(socket.TCP_USER_TIMEOUT, 0) / 1e3
        is_spent = silent_s >= timeout_s if timeout_s else unanswered >= self._option(socket.TCP_KEEPCNT, 9)
        if self._in_flight:  # the retransmissions have their own limit
            kernel.after(idle_s, partial(self._keep_alive, 0))
        elif silent_s < idle_s - LATENCY_S:
            kernel.after(idle_s - silent_s, partial(self._keep_alive, 0))
        elif unanswered and is_spent:
            self.fail(errno.ETIMEDOUT)
        elif not network.connects(self.host, peer.host):
            kernel.after(self._option(socket.TCP_KEEPINTVL, 75), partial(self._keep_alive, unanswered + 1))
        elif peer._is_gone and not peer._in_flight:
            self.fail(errno.ECONNRESET)
        else:
            self._heard_s = kernel.now
            kernel.after(idle_s, partial(self._keep_alive, 0))

    def _option(self, option: int, default: float) -> float:
        return float(self._options.get((socket.IPPROTO_TCP, option), default))

    @property
    def _is_gone(self) -> bool:
        return self.number < 0 or bool(self._error)

    # -- data ----------------------------------------------------------------------------------

    def send(self, data: bytes) -> int:
        if self._is_gone:
            raise failure(self._error or errno.EBADF)
        if kernel.random.random() < SHORT_WRITE_SHARE:
            data = data[: kernel.random.randint(1, len(data))]
        self._transmit(bytes(data))
        return len(data)

    def sendmsg(self, buffers: Iterable[bytes], *flags: object) -> int:
        return self.send(b"".join(buffers))

    def _transmit(self, data: bytes) -> None:
        kernel.record(data)
        delay_s = kernel.about(LATENCY_S)
        for added_s in network.delays:
            delay_s += added_s(self)
        for spoilt in network.spoils:
            data = spoilt(self, data)
        self._in_flight.append((kernel.now + delay_s, data))
        if len(self._in_flight) == 1:
            kernel.after(delay_s, self._deliver)

    def _deliver(self, retry_s: float = RETRANSMIT_S) -> None:
        peer, flight = self.peer, self._in_flight
        if peer is None or not flight:
            return
        if not network.connects(self.host, peer.host):
            timeout_s = self._option(socket.TCP_USER_TIMEOUT, 0) / 1e3 or GIVE_UP_S
            left_s = flight[0][0] + timeout_s - kernel.now
            self._retransmissions += retry_s > RETRANSMIT_S
            if left_s < LATENCY_S or not self.host.has_power:
                self.fail(errno.ETIMEDOUT)
            else:
                kernel.after(min(retry_s, LONGEST_RETRANSMIT_S, left_s), partial(self._deliver, 2 * retry_s))
        elif peer._is_gone:
            flight.clear()
            # The reset takes the same path as the peer's last bytes, and does not overtake them.
            due_s = max([kernel.now, *(arrival_s for arrival_s, _ in peer._in_flight)])
            kernel.after(due_s - kernel.now + LATENCY_S, partial(self.fail, errno.ECONNRESET))
        else:
            self._heard_s = peer._heard_s = kernel.now
            self._retransmissions = 0
            while flight and flight[0][0] <= kernel.now + LATENCY_S:
                data = flight.popleft()[1]
                peer._received += data
                peer._has_ended = not data
            peer.notify()
            if flight:
                kernel.after(flight[0][0] - kernel.now, self._deliver)

    def recv(self, most: int, flags: int = 0) -> bytes:
        if not (self._received or self._has_ended):
            raise failure(self._error) if self._error else BlockingIOError(errno.EAGAIN, "")
        data = bytes(self._received[:most])
        if not flags:  # the only one in use is MSG_PEEK
            del self._received[:most]
        return data

    def recv_into(self, buffer: memoryview) -> int:
        data = self.recv(len(buffer))
        buffer[: len(data)] = data
        return len(data)


class _PairedSocket(Socket):
    def _transmit(self, data: bytes) -> None:
        assert self.peer is not None
        self.peer._received += data
        self.peer._has_ended = not data
        self.peer.notify()


def _socketpair() -> tuple[Socket, Socket]:
    one, other = _PairedSocket(), _PairedSocket()
    one.peer, other.peer = other, one
    return one, other


class Selector:
    """Replaces ``selectors.DefaultSelector``. Like epoll, it looks only at descriptors that had an event."""

    def __init__(self) -> None:
        self._keys: dict[int, selectors.SelectorKey] = {}
        self._stirred: dict[int, None] = {}
        self._descriptors = kernel.process.descriptors
        self._waiter: Task | None = None

    def register(self, source: Any, events: int, data: object = None) -> selectors.SelectorKey:
        number = source if isinstance(source, int) else source.fileno()
        self._keys[number] = selectors.SelectorKey(source, number, events, data)
        self._descriptors[number].on_event = self._stir
        self._stir(number)
        return self._keys[number]

    modify = register

    def unregister(self, source: Any) -> selectors.SelectorKey:
        return self._keys.pop(source if isinstance(source, int) else source.fileno())

    def close(self) -> None:
        self._keys.clear()

    def _stir(self, number: int) -> None:
        self._stirred[number] = None
        if self._waiter is not None:
            self._waiter.wake()
            self._waiter = None

    def _ready(self) -> list[tuple[selectors.SelectorKey, int]]:
        ready = []
        for number in list(self._stirred):
            key, source = self._keys.get(number), self._descriptors.get(number)
            if key and source and (events := source.events() & key.events):
                ready.append((key, events))
            else:
                del self._stirred[number]
        return ready

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Wait for events, and return them in a drawn order. Other threads get a turn in any case."""
        if self._stirred and self._ready():
            timeout = 0.0
        self._waiter = kernel.task
        kernel.block(math.inf if timeout is None else kernel.now + timeout)
        self._waiter = None
        ready = self._ready()
        if len(ready) > 1:
            kernel.random.shuffle(ready)
        return ready


def _getaddrinfo(name: str, port: int, *hints: int, **named_hints: int) -> list[tuple[object, ...]]:
    known = {host.name: host.address for host in kernel.hosts.values()} | {"localhost": LOOPBACK}
    return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (known.get(name, name), port))]


def _interfaces() -> dict[str, list[SimpleNamespace]]:
    addresses = {"lo": LOOPBACK, INTERFACE: kernel.process.host.address}
    return {name: [SimpleNamespace(family=socket.AF_INET, address=at)] for name, at in addresses.items()}


def _host_name(*name: str) -> str:
    return kernel.process.host.name if kernel.is_inside else "simulator"


CALLS: Final[dict[Any, dict[str, Any]]] = {
    socket: {
        "socket": Socket,
        "socketpair": _socketpair,
        "gethostname": _host_name,
        "getfqdn": _host_name,
        "getaddrinfo": _getaddrinfo,
    },
    selectors: {"DefaultSelector": Selector},
    psutil: {"net_if_addrs": _interfaces},
}
