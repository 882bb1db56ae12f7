"""Gives the shipped FTAR a virtual RDMA network, through the seam that mock GPUs use too.

A queue pair sends no reset. Its peer learns of a death or a cut only when the retries of a packet run out.
"""

import itertools
from collections import deque
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

from ftruntime.ftar import backends, communicator, single, verified  # noqa: F401 - each fork would import them
from ftruntime.ftar.device.engine import Engine
from ftruntime.ftar.transport.wire import Done, Failed, Gone, Heard, WireEvent, WireMessage, decode, encode
from ftruntime.ftar.waiting import Pace
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.messages import Ack

from .system.kernel import kernel
from .system.network import network

LATENCY_S: Final = 2e-5
RETRY_S: Final = 1.0
RETRIES: Final = 8  # with UCX's defaults
POLL_S: Final = 0.25  # an arrival wakes the polling threads, so they need not spin in virtual time
DISCONNECTED: Final = "NIXL_ERR_REMOTE_DISCONNECT"


class _Slots(NamedTuple):
    wire: VirtualWire
    memory: Any


class _Write(NamedTuple):
    number: int
    slot: int
    size: int


class _Packet(NamedTuple):
    target: _Slots
    message: bytes
    write: _Write | None


@dataclass
class _QueuePair:
    target: _Slots
    packets: deque[_Packet] = field(default_factory=deque)


_registered: Final[list[_Slots]] = []  # a card is an index


class VirtualWire:
    """A ``Wire`` whose NIC reads a send slot only when the write arrives, also in a frozen process."""

    def __init__(self, me: MemberId, engine: Engine) -> None:
        self._me = me
        self._process = kernel.process
        self._poller = kernel.task
        self._sent = engine.sent.numpy()
        self._pairs: dict[MemberId, _QueuePair] = {}
        self._events: list[WireEvent] = []
        self._numbers = itertools.count()
        self._is_closed = False
        self.revoke(engine.received)

    def revoke(self, received: Any) -> None:
        self.card = b"%d" % len(_registered)
        _registered.append(_Slots(self, received.numpy()))

    def meet(self, peer: MemberId, card: bytes) -> None:
        target = _registered[int(card)]
        self._pairs.setdefault(peer, _QueuePair(target)).target = target

    def tell(self, peer: MemberId, word: WireMessage) -> None:
        self._post(peer, encode(word))

    def credit(self, peer: MemberId, ack: Ack) -> None:
        self.tell(peer, ack)

    def feel(self, peer: MemberId) -> None:
        self._post(peer, b"")

    def write(self, peer: MemberId, slot: int, size: int, word: WireMessage) -> int:
        number = next(self._numbers)
        if peer not in self._pairs:
            self._add(Failed(number, "closed: there is no connection"))
        self._post(peer, encode(word), _Write(number, slot, size))
        return number

    def poll(self) -> list[WireEvent]:
        self._poller = kernel.task
        events, self._events = self._events, []
        for task in self._process.tasks if events else ():
            if task.thread.name == "ftar-sums":  # it stands for the kernel, which polls too
                task.end_sleep()
        return events

    def part(self, peer: MemberId, status: str = "closed: by this rank") -> None:
        if (pair := self._pairs.pop(peer, None)) is not None:
            for packet in pair.packets:
                if packet.write is not None:
                    self._add(Failed(packet.write.number, status))
            pair.packets.clear()
            self._add(Gone(peer, status))

    def close(self) -> None:
        self._is_closed = True

    @property
    def _is_dead(self) -> bool:
        return self._is_closed or self._process.status is not None

    def _add(self, event: WireEvent) -> None:
        self._events.append(event)
        self._poller.end_sleep()

    def _post(self, peer: MemberId, message: bytes, write: _Write | None = None) -> None:
        if (pair := self._pairs.get(peer)) is not None:
            kernel.record(message)
            pair.packets.append(_Packet(pair.target, message, write))
            if len(pair.packets) == 1:
                kernel.after(kernel.about(LATENCY_S), partial(self._deliver, peer, pair, RETRIES))

    def _deliver(self, peer: MemberId, pair: _QueuePair, retries: int) -> None:
        while pair.packets and not self._is_dead:
            (wire, memory), message, write = pair.packets[0]
            if wire._is_dead or not network.connects(self._process.host, wire._process.host):
                if retries:
                    kernel.after(RETRY_S, partial(self._deliver, peer, pair, retries - 1))
                else:
                    self.part(peer, DISCONNECTED)
                return
            pair.packets.popleft()
            if write is not None:
                memory[write.slot, : write.size] = self._sent[write.slot, : write.size]
                self._add(Done(write.number))
            if message:
                wire._add(Heard(self._me, decode(message)))


class _VirtualPlatform(backends.Platform):
    def wire(self, me: MemberId, engine: Engine) -> VirtualWire:
        return VirtualWire(me, engine)


def install() -> None:
    backends.platform = _VirtualPlatform()
    vars(backends).update(_ucx_errors=lambda: str, NEEDS={})  # neither nixl nor UCX is loaded
    Pace.idle_s = POLL_S
