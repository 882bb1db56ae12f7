"""Receives, sums and forwards gradient chunks (docs/driver.md)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ftruntime.driver.ring_bytes import HeldBytes, RingBytes
from ftruntime.memory import Bytes
from ftruntime.protocol import effects as f
from ftruntime.protocol import events as e
from ftruntime.protocol import messages as m
from ftruntime.protocol.geometry import Geometry
from ftruntime.protocol.ids import Address, Replica, Round
from ftruntime.protocol.task import Task
from ftruntime.wire import Frame

from .driver_parts import DriverParts, Handlers


class Chunks:
    """Holds the send slots of every open round, and moves the chunks that pass through them."""

    def __init__(self, parts: DriverParts) -> None:
        self._parts = parts
        self._slots: dict[Round, list[memoryview]] = {}
        # An external all-reduce finishes all chunks of a round at once, and a catcher is sent them all (!).
        parts.links.room = max(parts.links.room, 2 * sum(parts.settings.config.ftar.buckets))
        self.handlers: Handlers = {f.Post: self.post, f.PostTap: self.post_tap, f.StoreTap: self.store_tap}

    def shape(self, task: Task) -> Geometry:
        return self._parts.settings.config.ftar.shape(task.members)

    def open(self, round: Round, slots: int) -> None:
        self._slots[round] = [memoryview(b"")] * slots

    def close(self, round: Round) -> None:
        self._slots.pop(round, None)

    def passes(self, round: Round) -> bool:
        """Whether chunks of ``round`` are wanted here."""
        return round in self._slots

    def reconnected(self, peer: Address, reason: str) -> None:
        """Report to the rings that the connection was replaced and that frames in flight are lost."""
        for round in list(self._slots):
            self._parts.handle(e.Transient(round, peer[0], reason))
        if not self._slots:  # state checksums must be resent too
            self._parts.handle(e.Reconnected(peer[0]))

    # -- in ------------------------------------------------------------------------------------

    def landing(self, source: Replica, message: m.Message, size: int) -> memoryview | None:
        """Return the memory into which a chunk is received: its final location if it is expected, otherwise a
        scratch buffer."""
        destination = self._destination(source, message)
        if destination is not None and len(destination) == size:
            return memoryview(destination)
        fits = size <= self._parts.settings.config.ftar.chunk_bytes
        return self._parts.device.state.memory.pool.take(size).data if fits else None

    def _destination(self, source: Replica, message: m.Message) -> Any:
        assert isinstance(message, m.Chunk | m.Tap), f"{type(message).__name__} has no payload"
        member = self._parts.rank.member
        rounds = self._parts.device.sums.rounds
        share = member.shares.get(message.round)
        kept = rounds.get(message.round)
        if share is None or kept is None:
            return None
        if isinstance(message, m.Chunk):
            ring = share.ring
            due = ring is not None and (source, message.incarnation, message.seq) == (
                ring.left.replica,
                ring.left.incarnation,
                ring.received,
            )
            return kept.landing(message.seq) if due and isinstance(kept, RingBytes) else None
        tap = share.task.tap
        due = tap is not None and (tap.replica, tap.incarnation) == (source, message.incarnation)
        inside = 0 <= message.index < self.shape(share.task).finished_total
        return kept.landing(message.index) if due and inside and isinstance(kept, HeldBytes) else None

    # -- out -----------------------------------------------------------------------------------

    def post(self, effect: f.Post) -> None:
        """Consume a received chunk, add this rank's share, and send the result to the right neighbour. This
        is the hot path."""
        round = effect.round
        take = effect.take
        give = effect.give
        ring = self._parts.device.sums.rounds.get(round)
        slots = self._slots[round]
        if effect.filled:
            data = slots[give % len(slots)]
        else:
            assert isinstance(ring, RingBytes), f"round {round} has no ring here"
            made = ring.take(take) if take >= 0 else ring.produce(give)
            if give < 0:
                return
            data = slots[give % len(slots)] = made.data
        if effect.send:
            share = self._parts.rank.member.shares[round]
            assert share.task.right is not None
            chunk = m.Chunk(round, self._parts.me.incarnation, give, effect.push)
            to = (share.task.right.replica, self._parts.settings.position)
            done = self._sent(round, give) if len(slots) < 2 else None
            self._parts.links.transfer(to, Frame(chunk, (data,), round, done))

    def _sent(self, round: Round, number: int) -> Callable[[], object]:
        """Return the callback that frees a ring's only slot once the socket has taken its content
        (``ring_flow``)."""
        return lambda: self._parts.soon(e.Sent(round, number + 1))

    def post_tap(self, effect: f.PostTap) -> None:
        """Send a finished chunk to a replica that is catching up, outside the ring."""
        message = m.Tap(effect.round, self._parts.me.incarnation, effect.index)

        def there(chunk: Bytes) -> None:
            # Untagged, so that the chunk still reaches the learner when the round ends here.
            self._parts.links.transfer(effect.to, Frame(message, (chunk.data,)), bulk=True)

        self._parts.device.sums.finished(effect.round, effect.index, there)

    def store_tap(self, effect: f.StoreTap) -> None:
        """Do nothing, because the chunk was received into its final location."""
