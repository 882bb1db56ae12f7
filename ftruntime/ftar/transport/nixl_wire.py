"""FTAR's transport on NVIDIA's nixl. It makes one-sided writes over RDMA if the host has an RDMA NIC, and
otherwise over shared memory or TCP.

Observed behaviour of nixl 1.5.1 with its UCX back end, and how it is handled (see also ``libfabric.py``):

* A killed peer is detected only by the next transfer or message to it: hence ``feel``. A stopped peer is
  never detected. Timeouts are left to the protocol.
* A connection that broke once refuses everything afterwards, even if the peer is alive. So the first failed
  transfer closes it, with all its transfers, and ``meet`` opens a new one.
* Between processes of one machine, writes still succeed after their target is deregistered. So ``revoke``
  switches to other memory, and the old slots stay unused until no write can reach them.
* A card with a different key for known memory is refused. So memory is registered once.
* Notifications arrive in any order, also across transfers. Messages are therefore numbered and put back in
  order (``_Stream``).
* Releasing a transfer in flight does not cancel it. So a cut write is never reported as Done, and no Quiet
  follows it.
* nixl crashes at interpreter exit unless its resources were released in order: see ``close``.
"""

import importlib
import itertools
import logging
import os
import struct
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec
import torch

from ftruntime.protocol.errors import ErrorClass
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.messages import Ack

from . import libfabric, ucx
from ._other_ucx import keep_apart
from .nixl_credits import CELLS, Credits
from .wire import Done, Failed, Gone, Heard, WireError, WireEvent, WireMessage, decode, encode
from .wire_errors import UNREACHABLE, error_class

VERSION: Final = 2
NUMBER: Final = struct.Struct("<II")  # message prefix: connection epoch, sequence number
EARLY: Final = 4096  # messages that wait for an earlier one; slots and probes are far fewer
PING: Final = b"\0"
STATUS: Final = {
    "nixlRemoteDisconnectError": "NIXL_ERR_REMOTE_DISCONNECT",
    "nixlBackendError": "NIXL_ERR_BACKEND",
    "nixlCancelledError": "NIXL_ERR_CANCELED",
    "nixlInvalidParamError": "NIXL_ERR_INVALID_PARAM",
    "nixlMismatchError": "NIXL_ERR_MISMATCH",
    "nixlNotAllowedError": "NIXL_ERR_NOT_ALLOWED",
    "nixlNotFoundError": "NIXL_ERR_NOT_FOUND",
    "nixlNotSupportedError": "NIXL_ERR_NOT_SUPPORTED",
    "nixlRepostActiveError": "NIXL_ERR_REPOST_ACTIVE",
    "nixlUnknownError": "NIXL_ERR_UNKNOWN",
}


class NixlCard(msgspec.Struct, frozen=True, array_like=True):
    """The connection details of a rank's nixl agent. Its ``slots`` receive slots, of ``chunk_bytes`` each,
    begin at ``address``; its credit cells (``nixl_credits.py``) are at the address ``credits``."""

    version: int
    agent: str
    metadata: bytes
    memory: str
    device: int
    address: int
    slots: int
    chunk_bytes: int
    credits: int


@dataclass(slots=True)
class _Peer:
    """A connected peer: its card, descriptors of its slots, and the count of messages sent to it."""

    encoded: bytes
    card: NixlCard
    agent: str
    descriptors: Any
    epoch: int
    said: int

    def number(self) -> bytes:
        """Return the prefix that numbers the next message to this peer."""
        self.said += 1
        return NUMBER.pack(self.epoch, self.said - 1)


class _Stream:
    """Restores the order of one peer's messages. Each new connection begins a new epoch."""

    def __init__(self) -> None:
        self._epoch = self._next = 0
        self._early: dict[int, bytes] = {}

    def take(self, data: bytes) -> list[bytes]:
        """Accept ``data``, and return the messages that can now be delivered in order. Duplicates are
        dropped."""
        epoch, number = NUMBER.unpack_from(data)
        if epoch > self._epoch:
            self._epoch = epoch
            self._next = 0
            self._early = {}
        full = len(self._early) >= EARLY and number != self._next  # always accept the next message (!)
        if epoch < self._epoch or number < self._next or full:
            return []
        self._early[number] = data[NUMBER.size :]
        found = []
        while self._next in self._early:
            found.append(self._early.pop(self._next))
            self._next += 1
        return [word for word in found if word]


class NixlWire:
    """Moves the chunks and messages of ring member ``me`` with nixl. ``sent`` and ``received`` are its send
    and receive slots, as byte tensors of shape [slots, chunk bytes] in host or device memory.

    Raises WireError when nixl is missing, or cannot register the slots.
    """

    def __init__(self, me: MemberId, sent: torch.Tensor, received: torch.Tensor) -> None:
        if me.replica >= CELLS:
            raise WireError(f"replica {me.replica} is one too many: rings have room for {CELLS}")
        self.me = me
        self._sent = sent
        on_libfabric = libfabric.is_chosen()
        self._agent = _libfabric_agent(me) if on_libfabric else _agent(me, "UCX")
        self._handshakes = libfabric.Handshakes(self._agent) if on_libfabric else None
        self._peers: dict[MemberId, _Peer] = {}
        self._names: dict[str, MemberId] = {}
        self._numbers = itertools.count()
        self._epochs: dict[MemberId, int] = {}
        self._streams: dict[MemberId, _Stream] = {}
        self._in_flight: dict[int, tuple[MemberId, Any, bytes]] = {}  # peer, transfer, message prefix
        self._events: deque[WireEvent] = deque()
        self._from_unknown_agents: dict[str, deque[bytes]] = {}  # messages that precede their agent's card
        self._written: MemberId | None = None  # target of the last write, whose credits are polled
        self._registered: dict[int, tuple[torch.Tensor, Any]] = {}  # slots, by their address
        try:
            self._credits = Credits(self._agent, me.replica)
            self._register(sent)
            self._register(received)
        except Exception as error:
            raise WireError(f"nixl cannot register the slots: {_status(error)}") from None
        rows = self._rows(_kind(sent), sent.data_ptr(), _device(sent), len(sent), sent.shape[1])
        self._local = self._agent.prep_xfer_dlist("NIXL_INIT_AGENT", rows)
        self._update_card(received)

    def _update_card(self, received: torch.Tensor) -> None:
        where: tuple[Any, ...] = (
            _kind(received),
            _device(received),
            received.data_ptr(),
            *received.shape,
            self._credits.address,
        )
        self.card = encode(NixlCard(VERSION, self._agent.name, self._agent.get_agent_metadata(), *where))

    def _rows(self, kind: str, address: int, device: int, slots: int, size: int) -> Any:
        rows = [(address + size * slot, size, device) for slot in range(slots)]
        return self._agent.get_xfer_descs(rows, kind)

    # -- peers ---------------------------------------------------------------------------------

    def meet(self, peer: MemberId, card: bytes) -> None:
        """Connect to ``peer`` or update its slots, and deliver its messages that arrived before its card.
        Raises WireError if it is incompatible or unreachable."""
        known = self._peers.get(peer)
        if known is not None and known.encoded == card:
            return
        try:
            seen = msgspec.msgpack.decode(card, type=NixlCard)
        except msgspec.DecodeError as error:
            raise WireError(f"the card of {peer} cannot be read: {error}") from None
        if (seen.version, seen.slots, seen.chunk_bytes) != (VERSION, *self._sent.shape):
            raise WireError(
                f"NIXL_ERR_MISMATCH: {peer} has version {seen.version} and {seen.slots} slots of "
                f"{seen.chunk_bytes} bytes, this rank version {VERSION} and {len(self._sent)} of "
                f"{self._sent.shape[1]}"
            )
        if self._handshakes is not None:
            self._handshakes.greet(seen.agent, seen.metadata)
        if known is not None:
            self._release(peer, known)
        try:
            agent = _text(self._agent.add_remote_agent(seen.metadata))
            rows = self._rows(seen.memory, seen.address, seen.device, seen.slots, seen.chunk_bytes)
            descriptors = self._agent.prep_xfer_dlist(agent, rows)
        except Exception as error:
            if known is not None:
                self._give_up(peer, _status(error))
            # An unreachable neighbour is never a local fault, whichever error nixl reports (!).
            raise WireError(f"{UNREACHABLE}: {_status(error)}") from None
        if known is None:
            self._forget_before(peer)
            self._epochs[peer] = self._epochs.get(peer, 0) + 1
        said = 0 if known is None else known.said
        self._peers[peer] = _Peer(card, seen, agent, descriptors, self._epochs[peer], said)
        self._names[agent] = peer
        self._hear(agent, list(self._from_unknown_agents.pop(agent, ())))

    def _forget_before(self, peer: MemberId) -> None:
        """Forget earlier incarnations of ``peer``'s replica, unless they are still connected."""

        def stays(other: MemberId) -> bool:
            return other.replica != peer.replica or other >= peer or other in self._peers

        self._names = {name: other for name, other in self._names.items() if stays(other)}
        self._streams = {other: stream for other, stream in self._streams.items() if stays(other)}
        self._epochs = {other: epoch for other, epoch in self._epochs.items() if stays(other)}

    def part(self, peer: MemberId) -> None:
        """Disconnect from ``peer``. The outcome of transfers in flight stays unknown."""
        self._give_up(peer, "closed: by this rank")

    def _give_up(self, peer: MemberId, status: str) -> None:
        known = self._peers.pop(peer, None)
        for number in [number for number, (to, _, _) in self._in_flight.items() if to == peer]:
            self._end(number, Failed(number, status))
        if known is not None:  # its messages are still delivered: it may not have noticed the failure
            self._release(peer, known)
            with suppress(Exception):
                if self._handshakes is None:
                    self._agent.remove_remote_agent(known.agent)
        self._events.append(Gone(peer, status))

    def _release(self, peer: MemberId, known: _Peer) -> None:
        with suppress(Exception):
            self._credits.forget(peer)
        with suppress(Exception):
            known.descriptors.release()

    # -- messages and writes -------------------------------------------------------------------

    def tell(self, peer: MemberId, word: WireMessage) -> None:
        """Send a message as a nixl notification that belongs to no transfer."""
        known = self._peers.get(peer)
        if known is None:
            return
        self._notify(peer, known, known.number() + encode(word))

    def _notify(self, peer: MemberId, known: _Peer, data: bytes) -> None:
        try:
            self._agent.send_notif(known.agent, data)
        except Exception as error:
            self._give_up(peer, _status(error))

    def credit(self, peer: MemberId, ack: Ack) -> None:
        """Send an acknowledgement as a one-sided write without a notification."""
        known = self._peers.get(peer)
        if known is None:
            return
        try:
            self._credits.give(peer, known.agent, known.card.credits, ack)
        except Exception as error:
            self._give_up(peer, _status(error))

    def _poll_credits(self) -> None:
        for peer in self._credits.busy():
            try:
                self._credits.go_on(peer)
            except Exception as error:
                self._give_up(peer, _status(error))
        ack = None if self._written is None else self._credits.got(self._written)
        if self._written is not None and ack is not None:
            self._events.append(Heard(self._written, ack))

    def feel(self, peer: MemberId) -> None:
        """Send a ping, which fails if ``peer`` was killed. Pings have no sequence number (!), because they
        can pile up at a peer that is not polling, and must not push real messages out of its reorder
        buffer."""
        known = self._peers.get(peer)
        if known is not None:
            self._notify(peer, known, PING)

    def write(self, peer: MemberId, slot: int, size: int, word: WireMessage) -> int:
        """Post a one-sided write with ``word`` as its notification, and return the write's number."""
        number = next(self._numbers)
        known = self._peers.get(peer)
        self._written = peer
        if known is None:
            self._events.append(Failed(number, "closed: there is no connection"))
            return number
        place = known.number()
        try:
            handle = self._transfer(known, slot, size, place + encode(word))
            status = self._agent.transfer(handle)
        except Exception as error:
            self._events.append(Failed(number, _status(error)))
            self._send_placeholder(peer, place)
            self._disconnect_if_lost(peer, _status(error))
            return number
        self._in_flight[number] = (peer, handle, place)
        self._record_status(number, status)
        return number

    def _send_placeholder(self, peer: MemberId, place: bytes) -> None:
        """Send an empty message with the sequence number ``place`` of a failed write. The peer delivers
        messages in order, and would otherwise hold back all later ones."""
        known = self._peers.get(peer)
        if known is not None:
            with suppress(Exception):
                self._agent.send_notif(known.agent, place)

    def _transfer(self, known: _Peer, slot: int, size: int, word: bytes) -> Any:
        whole = known.card.chunk_bytes
        if size == whole:
            return self._agent.make_prepped_xfer(
                "WRITE", self._local, [slot], known.descriptors, [slot], word
            )
        # A short chunk, at the end of a bucket. An empty one writes a byte, so that its notification is
        # still delivered.
        size = max(1, size)
        mine = [(self._sent.data_ptr() + slot * whole, size, _device(self._sent))]
        theirs = [(known.card.address + slot * whole, size, known.card.device)]
        local = self._agent.get_xfer_descs(mine, _kind(self._sent))
        remote = self._agent.get_xfer_descs(theirs, known.card.memory)
        return self._agent.initialize_xfer("WRITE", local, remote, known.agent, word)

    def poll(self) -> list[WireEvent]:
        """Return the new events: first completed transfers, then received messages."""
        for number, (_, handle, _) in list(self._in_flight.items()):
            if number not in self._in_flight:
                continue  # given up with its connection
            try:
                self._record_status(number, self._agent.check_xfer_state(handle))
            except Exception as error:
                self._fail(number, _status(error))
        for name, words in self._agent.get_new_notifs().items():
            self._hear(_text(name), words)
        self._poll_credits()
        seen = list(self._events)
        self._events.clear()
        return seen

    def _disconnect_if_lost(self, peer: MemberId, status: str) -> None:
        """Close the connection if a failed write's status means that it broke."""
        if error_class(status) is ErrorClass.PEER_LOST and peer in self._peers:
            self._give_up(peer, status)

    def _hear(self, name: str, words: list[bytes]) -> None:
        words = [word for word in words if word != PING]
        peer = self._names.get(name)
        if peer is None:
            self._from_unknown_agents.setdefault(name, deque(maxlen=EARLY)).extend(words)
            while len(self._from_unknown_agents) > 64:
                self._from_unknown_agents.pop(next(iter(self._from_unknown_agents)))
            return
        stream = self._streams.setdefault(peer, _Stream())
        self._events += [Heard(peer, decode(word)) for data in words for word in stream.take(data)]

    def _record_status(self, number: int, status: str) -> None:
        if status == "DONE":
            self._end(number, Done(number))
        elif status != "PROC":
            self._fail(number, "NIXL_ERR_BACKEND")

    def _fail(self, number: int, status: str) -> None:
        peer = self._in_flight[number][0]
        self._end(number, Failed(number, status))
        self._disconnect_if_lost(peer, status)

    def _end(self, number: int, event: WireEvent) -> None:
        peer, handle, place = self._in_flight.pop(number)
        with suppress(Exception):
            handle.release()
        if isinstance(event, Failed):
            self._send_placeholder(peer, place)
        self._events.append(event)

    # -- slots ---------------------------------------------------------------------------------

    def revoke(self, received: Any) -> None:
        """Switch to the receive slots ``received``. This only changes the card: a peer that knows the old
        slots can still write to them."""
        self._register(received)
        self._update_card(received)

    def _register(self, slots: torch.Tensor) -> None:
        """Register ``slots`` with nixl once, until ``close`` (!). Replaced slots are reused later, and
        registering them again would change their remote key, which a neighbour that knows them rejects."""
        at = slots.data_ptr()
        if at not in self._registered:
            self._registered[at] = slots, self._agent.register_memory(slots)

    def close(self) -> None:
        """Release resources in the order that nixl requires."""
        for peer in list(self._peers):
            self.part(peer)
        self._events.clear()
        if self._handshakes is not None:
            self._handshakes.close()
        with suppress(Exception):
            self._credits.close()
        with suppress(Exception):
            self._local.release()
        for _, registered in self._registered.values():
            with suppress(Exception):
                self._agent.deregister_memory(registered)
        self._registered = {}
        del self._agent


def agent_name(me: MemberId) -> str:
    return f"{me}-{os.getpid()}-{os.urandom(4).hex()}"


def _nixl() -> Any:
    """Configure UCX and import ``nixl``, which loads its build for torch's CUDA version. Raises WireError."""
    ucx.configure()
    try:
        nixl = importlib.import_module("nixl")
    except ImportError as error:
        raise WireError(f"nixl cannot be imported ({error}): pip install 'fthsdp[rdma]'") from None
    logging.getLogger("nixl").setLevel(logging.ERROR)
    return nixl


def c_library() -> Path:
    """Return the path of nixl's C interface. Raises WireError without nixl."""
    return _shipped("libnixl_capi.so", "libnixl_capi.so")


def ucx_library() -> Path:
    """Return the path of the UCX that nixl uses. Call this before anything loads that UCX, which it keeps
    apart from any other in the process. Raises WireError without nixl, or if that is not possible."""
    library = _shipped("libucp-*.so*", "libucp.so.0")
    keep_apart(library)
    return library


def _shipped(pattern: str, otherwise: str) -> Path:
    """Return the library in nixl's wheel that matches ``pattern``. If there is none, as when nixl was built
    from source, return the name ``otherwise`` for the dynamic loader to look up."""
    package = Path(_nixl()._bindings.__file__).parent
    return next(package.parent.glob(f"*{package.name}*.libs/{pattern}"), Path(otherwise))


def _agent(me: MemberId, backend: str, threaded: bool = False) -> Any:
    nixl = _nixl()
    if backend == "UCX":
        ucx_library()
    ucx.limit_rails()
    config = nixl.nixl_agent_config(enable_prog_thread=threaded, backends=[backend])
    return nixl.nixl_agent(agent_name(me), config)


def _libfabric_agent(me: MemberId) -> Any:
    libfabric.guard()
    agent = None
    with suppress(Exception):  # reported in the next line, with the remedy
        agent = _agent(me, "LIBFABRIC", threaded=True)
    libfabric.require_guarded(agent is not None)
    return agent


def _status(error: Exception) -> str:
    """Return the nixl status name that corresponds to an exception of nixl's Python binding."""
    return STATUS.get(type(error).__name__, f"NIXL_ERR_UNKNOWN: {type(error).__name__}: {error}")


def _kind(tensor: torch.Tensor) -> str:
    return "VRAM" if tensor.is_cuda else "DRAM"


def _device(tensor: torch.Tensor) -> int:
    return max(0, tensor.get_device())


def _text(name: str | bytes) -> str:
    return name.decode() if isinstance(name, bytes) else name
