"""A wire between threads of one process that models the delays and faults of a network.

A write is carried out when its sender or receiver next polls, so the send slot is read as late as a NIC
might read it. Tests inject faults through ``Net``: damage, duplication, delay, a stopped process, a dead
process.
"""

import itertools
import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt
import torch

from ftruntime.ftar.transport.wire import (
    Done,
    Failed,
    Gone,
    Heard,
    WireError,
    WireEvent,
    WireMessage,
    decode,
    encode,
)
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.messages import Ack

Bytes = npt.NDArray[np.uint8]
_keys = itertools.count(1)


@dataclass
class _Write:
    number: int
    to: MemberId
    slot: int
    data: Bytes  # a view of the send slot
    word: bytes
    key: int
    memory: Bytes  # the receive slots under that key


@dataclass
class Net:
    """Connects the wires of a process. All methods may be called by any thread.

    landed:  called with (source, target, bytes, message) after each write; may change the bytes
    """

    wires: dict[MemberId, MemoryWire] = field(default_factory=dict)
    landed: Callable[[MemberId, MemberId, Bytes, WireMessage], object] = lambda source, target, there, word: (
        None
    )
    lock: Any = field(default_factory=threading.RLock)
    stopped: set[MemberId] = field(default_factory=set)

    def stop(self, member: MemberId) -> None:
        """Suspend ``member``: its posted writes stall, and no peer is notified."""
        with self.lock:
            self.stopped.add(member)

    def go_on(self, member: MemberId) -> None:
        with self.lock:
            self.stopped.discard(member)

    def kill(self, member: MemberId) -> None:
        """Kill ``member``; connected peers get a Gone."""
        with self.lock:
            dead = self.wires.pop(member, None)
            if dead is not None:
                dead.die()


class MemoryWire:
    """The in-memory wire of member ``me`` on ``net``. ``sent`` and ``received`` are its slots, as byte
    tensors of shape [slots, chunk bytes]."""

    def __init__(self, net: Net, me: MemberId, sent: torch.Tensor, received: torch.Tensor) -> None:
        self._net = net
        self.me = me
        self._sent = sent.numpy()
        self._received = received.numpy()
        self._key = next(_keys)
        self._keys: dict[MemberId, int] = {}  # the key of each peer's receive slots
        self._parted: set[MemberId] = set()
        self._numbers = itertools.count()
        self._posted: deque[_Write] = deque()
        self._adrift: deque[_Write] = deque()
        self._inbox: deque[WireEvent] = deque()
        with net.lock:
            assert me not in net.wires, f"{me} is on the net already"
            net.wires[me] = self

    @property
    def card(self) -> bytes:
        return msgspec.msgpack.encode((self._key, self._received.shape))

    def meet(self, peer: MemberId, card: bytes) -> None:
        """Record the key of ``peer``'s receive slots. Raises WireError if they have another size."""
        key, shape = msgspec.msgpack.decode(card, type=tuple[int, tuple[int, int]])
        if shape != self._sent.shape:
            raise WireError(
                f"NIXL_ERR_MISMATCH: {peer} has slots of {shape}, this rank of {self._sent.shape}"
            )
        self._keys[peer] = key
        self._parted.discard(peer)

    def tell(self, peer: MemberId, word: WireMessage) -> None:
        """Deliver a message after the writes that were posted before it."""
        with self._net.lock:
            self._progress()
            wire = self._net.wires.get(peer)
            if wire is not None and peer not in self._parted:
                wire._inbox.append(Heard(self.me, decode(encode(word))))

    def credit(self, peer: MemberId, ack: Ack) -> None:
        self.tell(peer, ack)

    def feel(self, peer: MemberId) -> None:
        """Ping ``peer``, and report it as Gone at once if it is dead, however long ago it died."""
        with self._net.lock:
            if peer not in self._net.wires:
                self._inbox.append(Gone(peer, "reset: the process is dead"))

    def write(self, peer: MemberId, slot: int, size: int, word: WireMessage) -> int:
        """Post a write, which a later poll carries out."""
        number = next(self._numbers)
        data = self._sent[slot, :size]
        with self._net.lock:
            target = self._net.wires.get(peer)
            if peer in self._parted:
                self._inbox.append(Failed(number, "closed: there is no connection"))
            elif target is None or target._key != self._keys[peer]:
                self._inbox.append(Failed(number, "IBV_WC_REM_ACCESS_ERR: the slots are not there"))
            else:
                write = _Write(number, peer, slot, data, encode(word), target._key, target._received)
                self._posted.append(write)
        return number

    def poll(self) -> list[WireEvent]:
        """Carry out the pending writes from and to this rank, and return the new events."""
        with self._net.lock:
            self._progress()
            for wire in self._net.wires.values():
                if any(write.to == self.me for write in wire._posted):
                    wire._progress()
            seen = list(self._inbox)
            self._inbox.clear()
        return seen

    def part(self, peer: MemberId) -> None:
        """Disconnect from ``peer``. Writes posted to it are reported as failed, but may still land."""
        with self._net.lock:
            self._parted.add(peer)
            left = [write for write in self._posted if write.to == peer]
            self._posted = deque(write for write in self._posted if write.to != peer)
            self._inbox += [Failed(write.number, "closed: by this rank") for write in left]
            self._adrift += left
            self._inbox.append(Gone(peer, "closed: by this rank"))

    def revoke(self, received: torch.Tensor) -> None:
        with self._net.lock:
            self._key = next(_keys)
            self._received = received.numpy()

    def close(self) -> None:
        self._net.kill(self.me)

    def die(self) -> None:
        self._posted.clear()
        for wire in self._net.wires.values():
            wire._inbox.append(Gone(self.me, "reset: the process is dead"))

    def _progress(self) -> None:
        if self.me in self._net.stopped:
            return
        while self._adrift:
            self._land(self._adrift.popleft())
        while self._posted:
            write = self._posted.popleft()
            target = self._net.wires.get(write.to)
            if target is None:
                self._inbox.append(Failed(write.number, "reset: the process is dead"))
                continue
            self._land(write)
            if target._key == write.key:
                target._inbox.append(Heard(self.me, decode(write.word)))
                self._inbox.append(Done(write.number))
            else:
                self._inbox.append(Failed(write.number, "IBV_WC_REM_ACCESS_ERR: the slots were revoked"))

    def _land(self, write: _Write) -> None:
        there = write.memory[write.slot, : len(write.data)]
        there[:] = write.data
        self._net.landed(self.me, write.to, there, decode(write.word))
