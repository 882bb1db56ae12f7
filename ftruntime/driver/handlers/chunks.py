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

from .driver_parts import Acts, DriverParts


class Chunks:
    """The send slots of every round that is open at this rank, and the chunks that pass through them."""

    def __init__(self, rig: DriverParts) -> None:
        self._rig = rig
        self._slots: dict[Round, list[memoryview]] = {}
        # An external all-reduce finishes all chunks of a round at once, and a learner is sent them all (!).
        rig.links.room = max(rig.links.room, 2 * sum(rig.settings.config.ftar.buckets))
        self.acts: Acts = {f.Post: self.post, f.PostTap: self.post_tap, f.StoreTap: self.store_tap}

    def shape(self, task: Task) -> Geometry:
        return self._rig.settings.config.ftar.shape(task.members)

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
            self._rig.handle(e.Transient(round, peer[0], reason))
        if not self._slots:  # state checksums must be resent too
            self._rig.handle(e.Reconnected(peer[0]))

    # -- in ------------------------------------------------------------------------------------

    def landing(self, source: Replica, message: m.Message, size: int) -> memoryview | None:
        """Memory for a payload: its final location if it is expected, otherwise a scratch buffer."""
        place = self._place(source, message)
        if place is not None and len(place) == size:
            return memoryview(place)
        fits = size <= self._rig.settings.config.ftar.chunk_bytes
        return self._rig.host.pool.take(size).data if fits else None

    def _place(self, source: Replica, message: m.Message) -> Any:
        assert isinstance(message, m.Chunk | m.Tap), f"{type(message).__name__} has no payload"
        member, rounds = self._rig.rank.member, self._rig.host.rounds
        share, kept = member.shares.get(message.round), rounds.get(message.round)
        if share is None or kept is None:
            return None
        if isinstance(message, m.Chunk):
            ring = share.ring
            due = ring is not None and (source, message.incarnation, message.seq) == (
                ring.left.replica, ring.left.incarnation, ring.received
            )  # fmt: skip
            return kept.landing(message.seq) if due and isinstance(kept, RingBytes) else None
        tap = share.task.tap
        due = tap is not None and (tap.replica, tap.incarnation) == (source, message.incarnation)
        inside = 0 <= message.index < self.shape(share.task).finished_total
        return kept.landing(message.index) if due and inside and isinstance(kept, HeldBytes) else None

    # -- out -----------------------------------------------------------------------------------

    def post(self, effect: f.Post) -> None:
        """The hot path: take, sum and pass on one chunk."""
        round, take, give = effect.round, effect.take, effect.give
        ring, slots = self._rig.host.rounds.get(round), self._slots[round]
        if effect.filled:
            data = slots[give % len(slots)]
        else:
            assert isinstance(ring, RingBytes), f"round {round} has no ring here"
            made = ring.take(take) if take >= 0 else ring.produce(give)
            if give < 0:
                return
            data = slots[give % len(slots)] = made.data
        if effect.send:
            share = self._rig.rank.member.shares[round]
            assert share.task.right is not None
            chunk = m.Chunk(round, self._rig.me.incarnation, give, effect.push)
            to = (share.task.right.replica, self._rig.settings.position)
            done = self._sent(round, give) if len(slots) < 2 else None
            self._rig.links.transfer(to, Frame(chunk, (data,), round, done))

    def _sent(self, round: Round, number: int) -> Callable[[], object]:
        """A single slot may be filled again when the socket has taken what was in it (``ring_flow``)."""
        return lambda: self._rig.soon(e.Sent(round, number + 1))

    def post_tap(self, effect: f.PostTap) -> None:
        """Send a finished chunk to a learner, outside the ring."""
        message = m.Tap(effect.round, self._rig.me.incarnation, effect.index)

        def there(chunk: Bytes) -> None:
            # Untagged, so that the chunk still reaches the learner when the round ends here.
            self._rig.links.transfer(effect.to, Frame(message, (chunk.data,)), bulk=True)

        self._rig.host.finished(effect.round, effect.index, there)

    def store_tap(self, effect: f.StoreTap) -> None:
        """Nothing to do: the chunk was received in place."""
