"""Runs a round in which Python moves the chunks. It is the reference for the native loop (ftar/README.md).

The protocol's effects are carried out in their order, but no sooner than the kernel allows:

    effect                     waits for
    -------------------------  ------------------------------------------------------------------------
    transfer of a given chunk  the kernel has made it, and the slot's earlier write is done (!)
    Ack                        the kernel has consumed the chunk, so its slot may be overwritten
    Join                       the slots are free: no kernel reads them, their writer sent Quiet (!)
    anything else              nothing
"""

from collections import deque

from ftruntime.protocol import effects as f
from ftruntime.protocol import messages as m
from ftruntime.protocol.congestion import Window
from ftruntime.protocol.errors import ErrorClass, ErrorReport
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.layout import layout
from ftruntime.protocol.ring import RingMessage

from .device.engine import Engine
from .exchange import Exchange, RoundSpec, is_cut
from .transport.wire import Done, Failed, Grant, Heard, Quiet, Wire, WireError, WireEvent
from .transport.wire_errors import error_class
from .waiting import flush_failed, rest


class PythonExchange(Exchange):
    """Runs one all-reduce round by driving the kernels and the transport from Python. ``held`` maps each
    write of an earlier round that is still in flight to the send slot from which it reads."""

    def __init__(self, engine: Engine, wire: Wire, spec: RoundSpec, now: float) -> None:
        super().__init__(engine, wire, spec, now)
        geometry = spec.geometry
        table = layout(spec.geometry, self._index)
        self._sizes = [(s.end - s.start) // engine.item * engine.wire_item(s.bucket) for s in table.sent]
        self._given = [0] * geometry.slots  # the operation that filled each send slot
        self._taken = -1  # the operation that consumed the last chunk
        self._acks: deque[tuple[int, m.Ack]] = deque()
        self._credited = 0  # chunks acknowledged to the left neighbour
        self._writes: deque[tuple[int, int, bool]] = deque()  # (operation, chunk, push)
        self._busy: dict[int, int] = {}  # slot -> the write that is under way from it
        self._slot_of: dict[int, tuple[int, int]] = {}  # write -> (slot, chunk)
        self.held: dict[int, int] = {}

    # -- this rank ---------------------------------------------------------------------------

    def start(self, now: float) -> None:
        self._step(self.ring.start, now)

    def launch(self, bucket: int) -> None:
        self._engine.ready(bucket)
        self.ready = bucket + 1

    def rest(self, idle: int) -> None:
        rest(idle)

    def stop(self) -> bool:
        return self.ring.complete and self._engine.complete

    @property
    def finished(self) -> bool:
        return self.ring.finished and self._engine.complete and not self._acks

    @property
    def window(self) -> Window:
        return self.ring.window

    @property
    def writes(self) -> dict[int, int]:
        """The send slot of each of this round's writes that is still in flight, by write number."""
        return {write: slot for write, (slot, _) in self._slot_of.items()}

    @property
    def right_is_lost(self) -> bool:
        """Whether the right neighbour is lost or stalled, so that writes in flight will not end soon."""
        return self.cut or (self.failure is not None and self.right.replica in self.failure.accused)

    def forget(self, end: Done | Failed) -> None:
        """Free the send slot of a write that ended after the round did, without notifying the protocol."""
        self.cut |= self._free_slot(end.write) is not None and is_cut(end)

    def turn(self, now: float) -> bool:
        """Pass newly launched buckets to the ring, and send the acknowledgements and chunks whose kernel
        operations are done."""
        for bucket in range(self.ring.ready, self.ready):
            self._step(self.ring.bucket_ready, now, bucket)
        self._engine.publish(self._is_free)
        moved = self._release_acks()
        moved |= self._release_writes()
        self._watch(now)
        return moved

    # -- the wire ----------------------------------------------------------------------------

    def see(self, event: WireEvent, now: float) -> None:
        """Process a message, the end of a write, or the loss of a peer, as reported by the wire."""
        if isinstance(event, Done | Failed):
            self.held.pop(event.write, None)
        if isinstance(event, Heard):
            self._hear(event, now)
        elif isinstance(event, Done):
            if (chunk := self._free_slot(event.write)) is not None and self._geometry.needs_completions:
                self._step(self.ring.sent, now, chunk + 1)
        elif isinstance(event, Failed):
            if self._free_slot(event.write) is not None:
                self._failed(self.right, event.status, now)
        elif event.peer in (self.left, self.right):
            self._lost(event.peer, event.status, now)

    def _hear(self, heard: Heard, now: float) -> None:
        peer = heard.peer
        word = heard.word
        if isinstance(word, Grant):
            if word.join.round == self.round and peer == self.right:
                self._reach(peer, word.card, now)
            word = word.join
        if isinstance(word, Quiet) or word.round != self.round:
            self.ignored["stale"] += not isinstance(word, Quiet)
        elif isinstance(word, m.Chunk) and self._engine.flush and (status := self._engine.flush()):
            self.failure = flush_failed(status)
        else:
            self._handle(peer, word, now)

    def _handle(self, peer: MemberId, word: RingMessage, now: float) -> None:
        news = self._step(self.ring.handle, now, peer.replica, word)
        self.ignored["repeated"] += isinstance(word, m.Chunk) and not news

    def _reach(self, peer: MemberId, card: bytes, now: float) -> None:
        try:
            self._wire.meet(peer, card)
        except WireError as error:
            self._failed(peer, str(error), now)

    def _free_slot(self, write: int) -> int | None:
        """Free the send slot of a write that has ended. Return its chunk, or None for another round."""
        if write not in self._slot_of:
            return None
        slot, chunk = self._slot_of.pop(write)
        del self._busy[slot]
        return chunk

    def _failed(self, peer: MemberId, status: str, now: float) -> None:
        kind = error_class(status)
        if kind is ErrorClass.TRANSIENT:
            self._step(self.ring.transient, now, peer.replica, status)
        elif kind is ErrorClass.PEER_LOST:
            self._lost(peer, status, now)
        else:
            self.failure = ErrorReport(kind, status)

    # -- effects -------------------------------------------------------------------------------

    def _move(self, effect: f.Effect, now: float) -> None:
        if isinstance(effect, f.Post):
            self._post(effect)
        elif isinstance(effect, f.Send):
            self._send(effect)
        else:
            assert isinstance(effect, f.Reconnect), f"a ring does not ask for {effect}"
            # The connection is usable: errors after which it is not count as a lost peer.
            self._step(self.ring.reconnected, now, effect.peer)

    def _post(self, post: f.Post) -> None:
        if not post.filled:
            number = self._engine.put(post.take, post.give)
            self._engine.publish(self._is_free)
            if post.take >= 0:
                self._taken = number
            if post.give >= 0:
                self._given[post.give % self._geometry.slots] = number
        if post.send:
            made_by = self._given[post.give % self._geometry.slots]
            self._writes.append((made_by, post.give, post.push))

    def _is_free(self, slot: int) -> bool:
        """Return whether the kernel may fill send slot ``slot``. It may not while a write from that slot is
        in flight, even if the receiver has already acknowledged the chunk (!)."""
        return slot not in self._busy and slot not in self.held.values()

    def _send(self, send: f.Send) -> None:
        message = send.message
        if isinstance(message, m.Ack):
            self._acks.append((self._taken, message))
        else:
            assert isinstance(message, m.Join), f"not a message of a ring: {message}"
            self._wire.tell(self.left, Grant(message, self._wire.card))

    def _release_acks(self) -> bool:
        """Acknowledge the chunks that the kernel has consumed, and return whether there were any. Only the
        latest acknowledgement is sent, since they are cumulative."""
        last = None
        while self._acks and (self._acks[0][0] < 0 or self._engine.is_done(self._acks[0][0])):
            last = self._acks.popleft()[1]
        if last is not None:
            self._acknowledge(last)
        return last is not None

    def _acknowledge(self, ack: m.Ack) -> None:
        """Acknowledge chunks to the left neighbour, normally with a one-sided write. Such a write may not be
        delivered until this rank polls again. The round's last acknowledgement (!) and any repeated
        acknowledgement are therefore sent as messages, because no later acknowledgement would make up for
        their delay.
        """
        again = ack.count == self._credited
        self._credited = ack.count
        say = self._wire.tell if again or ack.count == self.ring.total else self._wire.credit
        say(self.left, ack)

    def _release_writes(self) -> bool:
        moved = False
        while self._writes and self._engine.is_done(self._writes[0][0]):
            made_by, give, push = self._writes[0]
            slot = give % self._geometry.slots
            if self._given[slot] == made_by:
                if slot in self._busy:
                    return moved
                self._write(slot, give, push)
                moved = True
            # else: a resend of a chunk that has been acknowledged since, and whose slot is reused
            self._writes.popleft()
        return moved

    def _write(self, slot: int, give: int, push: bool) -> None:
        chunk = m.Chunk(self.round, self.me.incarnation, give, push)
        write = self._wire.write(self.right, slot, self._sizes[give], chunk)
        self._busy[slot] = write
        self._slot_of[write] = (slot, give)
