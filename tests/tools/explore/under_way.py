"""Decodes a job's state for the model checker, and lists the events that can happen next without a fault or a
timeout, such as the delivery of a message."""

from typing import Any, TypeAlias

from ftruntime.protocol.head import Head
from ftruntime.protocol.ids import MemberId

from .bounds import Bounds
from .layout import CRASHES, LAPSES, LOSSES, PARTITIONS, TIMERS, ZOMBIES, Layout, Row, Seat
from .nodes import Node, Nodes
from .registers import Registers
from .tables import Queues

Move: TypeAlias = tuple[object, ...]


class UnderWay(Layout):
    """Reads ranks, store content and queued messages out of the model checker's integer-encoded states."""

    def __init__(self, bounds: Bounds) -> None:
        super().__init__(bounds)
        self.bounds, self.config = bounds, bounds.config()
        self.nodes = Nodes(self.config, bounds.blind, bounds.until)
        self.registers = Registers(self.config, self.nodes)
        self.queues = Queues()
        self._queue_moves = self._moves_of_queues()
        self._loses = bounds.losses > 0

    def _moves_of_queues(self) -> list[tuple[int, Move]]:
        """Return each queue's index in an encoded state, with the transition that delivers its first item."""
        n, found = self.size, list[tuple[int, Move]]()
        for i in range(n):
            found += [(self.link(i, j), ("message", i, j)) for j in range(n)]
        for kind, slot in (("request", self.requests), ("answer", self.answers), ("watch", self.watches)):
            found += [(slot + seat, (kind, seat)) for seat in range(self.seats)]
        return found

    def first(self, row: Row, slot: int) -> Any:
        """Return the first item of the queue at index ``slot`` of the encoded state ``row``."""
        return self.queues.items[row[slot]][0]

    def head(self, row: Row) -> Head | None:
        """Return the store's head, the value that all replicas agree on, in the state ``row``, or None."""
        return self.registers.table[row[self.register]].head

    def seat(self, row: Row, member: MemberId) -> Seat | None:
        """Return where the state ``row`` keeps the processes of ``member``, or None if it is not running."""
        for seat in self.seats_of(member.replica):
            number = row[seat * self.width]
            if number and self.nodes.table[number].member == member:
                return seat
        return None

    def leader(self, row: Row, member: MemberId) -> Node | None:
        """Return the state of the leader rank of ``member`` in ``row``, or None if it is not running."""
        seat = self.seat(row, member)
        return None if seat is None else self.nodes.table[row[seat * self.width]]

    def struck(self, row: Row) -> bool:
        """Whether any fault so far could have excluded a replica from a step. A lost GPU does not count."""
        b = self.bounds
        left = [row[self.budget + kind] for kind in (CRASHES, TIMERS, LAPSES, PARTITIONS, ZOMBIES, LOSSES)]
        return left != [b.crashes, b.timers, b.lapses, b.partitions, b.zombies, b.losses]

    def lost_calls(self, row: Row, seat: Seat) -> list[int]:
        """Return the calls of the leader in ``seat`` to the store that will never be answered."""
        calls = self.nodes.calls[row[seat * self.width]]
        items = self.queues.items
        under_way = {c for c, _ in (*items[row[self.requests + seat]], *items[row[self.answers + seat]])}
        return [c for c in calls if c not in under_way]

    def progress(self, row: Row) -> list[Move]:
        """Return the transitions from state ``row`` that need no new fault, such as delivering a message."""
        found = [move for slot, move in self._queue_moves if row[slot]]
        pending, calls = self.nodes.pending, self.nodes.calls
        for i in range(self.size):
            if pending[row[i]]:
                found.append(("device", i))
        for seat in range(self.seats):
            if calls[row[seat * self.width]]:
                found += [("timer", seat * self.width, "store", call) for call in self.lost_calls(row, seat)]
        if self._loses:
            found += self._looks(row, not found)
        return found

    def _looks(self, row: Row, at_rest: bool) -> list[Move]:
        """Return the transitions in which a leader polls a store that lost data, since no watch reports such
        a loss. The polls repeat for as long as the store has no head."""
        found = list[Move]()
        for seat in range(self.seats):
            number = row[seat * self.width]
            if number and self.registers.worth_a_look(row[self.register], number, at_rest):
                found.append(("timer", seat * self.width, "poll", 0))
        return found
