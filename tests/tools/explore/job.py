"""Encodes a whole job's state as a *row* of small integers, and lists its *moves*: what may happen next.

``layout.py`` defines the slots of the row, ``carry.py`` the effect of each move. A *seat* holds the processes
of one incarnation of a replica.
"""

import enum
from itertools import combinations
from typing import Any

from ftruntime.protocol import events as e
from ftruntime.protocol import store as s
from ftruntime.protocol.ids import MemberId, Replica

from .carry import CLOSING, Carrier, Result
from .copies import clone
from .layout import (
    CLOSES,
    CRASHES,
    LAPSES,
    LOSSES,
    LOST,
    PARTITIONS,
    RESTARTS,
    SHRINKS,
    STOPS,
    TIMERS,
    ZOMBIES,
    Row,
    Seat,
)
from .nodes import BREAKDOWN_TIMERS, Node
from .under_way import Move
from .world import World

__all__ = ["ExploredJob", "Move", "Result", "Row"]

AS_LONG_AS_THE_STORE = frozenset({"request", "answer", "watch", "reset", "orphan", "expire"})


class Duration(enum.IntEnum):
    """Orders kinds of events from the quickest to the slowest, for the pace ``quickest-first``."""

    INSIDE_A_REPLICA = 1
    BETWEEN_REPLICAS = 2
    STORE = 3  # and noticing a death
    DEVICE = 4
    RESTART = 5
    BACKWARD = 6
    TIMEOUT = 7


class ExploredJob(Carrier):
    """Models a job for the model checker: encodes its state as integers, and lists the possible
    transitions."""

    # -- from a world ----------------------------------------------------------------------------

    def row(self, world: World) -> Row:
        """Encode the simulated job ``world`` as a tuple of integers, with its full budget of faults."""
        row = [0] * self.length
        for i, at in enumerate(self.places):
            if at in world.ranks and not self.left_behind(i):
                node = Node(at, clone(world.ranks[at]), world.devices[at].clone(), world.timers[at], 0)
                row[i] = self.nodes.number(node)
        for (a, b), messages in world.links.items():
            numbers = tuple(self.nodes.messages.number(m) for m in messages)
            row[self.link(self.index[a], self.index[b])] = self.queues.number(numbers)
        for r in range(self.replicas):
            self._store_row(world, r, row)
            row[self.lives + r] = world.lives.get(r, 0)
        row[self.register] = self.registers.first(world.register, self.bounds.older)
        row[self.cut] = self.queues.number(tuple(sorted(world.cut_off())))
        row[self.launched] = int(world.is_launched)
        row[self.budget : self.cut] = self._budget()
        return tuple(row)

    def refill(self, row: Row) -> Row:
        """Return the encoded state ``row`` with the number of faults still allowed reset to the maximum."""
        return (*row[: self.budget], *self._budget(), *row[self.cut :])

    def _budget(self) -> list[int]:
        has, left = self.bounds, [0] * (self.cut - self.budget)
        left[CRASHES], left[RESTARTS], left[LOST], left[TIMERS] = (
            has.crashes,
            has.restarts,
            has.lost_answers,
            has.timers,
        )
        left[CLOSES], left[LAPSES], left[PARTITIONS] = has.closes, has.lapses, has.partitions
        left[ZOMBIES], left[LOSSES], left[SHRINKS] = has.zombies, has.losses, has.shrinks
        left[STOPS] = has.stops
        return left

    def _store_row(self, world: World, r: Replica, row: list[int]) -> None:
        nodes = self.nodes
        asked = [
            (0 if isinstance(q, s.Put | s.Renew) else c, nodes.requests.number(q))
            for c, q in world.requests.get(r, ())
        ]
        answered = [
            (c, nodes.answers.number(a))
            for c, a in world.answers.get(r, ())
            if not isinstance(a, s.PutDone | s.Renewed)
        ]
        row[self.requests + r] = self.queues.number(tuple(asked))
        row[self.answers + r] = self.queues.number(tuple(answered))
        row[self.watches + r] = self.queues.number(
            tuple(nodes.changes.number(c) for c in world.watches.get(r, ()))
        )

    # -- what may happen -------------------------------------------------------------------------

    def moves(self, row: Row) -> tuple[list[Move], bool]:
        """Return all transitions (*moves*) from the state ``row``, and whether the job only awaits a timer.

        A move is a tuple of its kind and the arguments in parentheses:
        message (from, to), device (rank), timer (rank, name, tag), reset (rank): that event reaches a rank
        request, lose (seat): the store runs the leader's next request; with ``lose`` its answer is lost
        orphan (seat): the store runs a request of a process that has died
        answer, watch (seat): the store's answer, or a watch event, reaches the leader
        crash (seat), restart (replica), succeed (replica): ``succeed`` restarts it while it still runs
        expire, lapse (replica, incarnation): the lease of a dead member, or of a live one, ends
        sever, heal (replica, replica): a partition between them begins, or ends
        forget (heads): the store comes back without its last heads; 0: without anything
        confirm (seat): the operator confirms the rebuild of a lost store
        shrink, repair (replica): it loses a GPU, and gets it back
        stop (rank): it trains no more; adopt (index): a starting process offers that unlisted checkpoint
        withdraw (rank): it takes back the buckets that it has sent, and reports all again
        """
        found = self.progress(row)
        at_rest = not found
        budget = self.budget
        timers = at_rest or row[budget + TIMERS] > 0
        for i in range(self.size):
            if row[i]:
                if row[self.resets + i]:
                    found.append(("reset", i))
                if timers or row[budget + CLOSES]:
                    found += self._timers(row, i, at_rest, timers)
        for seat in range(self.seats):
            if row[self.orphans + seat]:
                found.append(("orphan", seat))
        if row[self.dead] or self.bounds.lapses or self._loses:
            found += self.leases(row)
        if row[self.severed]:
            found += [("heal", a, b) for a, b in self.queues.items[row[self.severed]]]
        found += self.repairs(row) + self._faults(row)
        found += [("adopt", index) for index in range(len(self.queues.items[row[self.unlisted]]))]
        return (found if self.bounds.pace == "any" else self._quickest_first(row, found, at_rest)), at_rest

    def repairs(self, row: Row) -> list[Move]:
        """Return the transition that repairs the lost GPU, once its replica has restarted. An earlier repair
        would make the loss an ordinary crash."""
        last = self.replicas - 1
        return [("repair", last)] if row[self.gpu_lost] and row[last * self.width] else []

    def _quickest_first(self, row: Row, moves: list[Move], at_rest: bool) -> list[Move]:
        """Prune the transitions ``moves`` to all faults and the kind of event that takes the least time."""
        lengths = [self._duration(row, move, at_rest) for move in moves]
        least = min(filter(None, lengths), default=None)
        return [move for move, length in zip(moves, lengths, strict=True) if length in (None, least)]

    def _duration(self, row: Row, move: Move, at_rest: bool) -> Duration | None:
        """Return the latency class of the transition ``move``, or None if it may happen at any moment."""
        match move:
            case ("message", int(i), int(j)):
                inside = i // self.width == j // self.width
                return Duration.INSIDE_A_REPLICA if inside else Duration.BETWEEN_REPLICAS
            case ("device", int(i)):
                backward = isinstance(self.nodes.table[row[i]].device.pending[0], e.BucketReady)
                return Duration.BACKWARD if backward else Duration.DEVICE
            case ("timer", _, name, _):
                return Duration.TIMEOUT if at_rest and name != "store" else None
            case ("restart", _):
                return Duration.RESTART
        return Duration.STORE if move[0] in AS_LONG_AS_THE_STORE else None

    def _timers(self, row: Row, i: int, at_rest: bool, all_kinds: bool) -> list[Move]:
        node = self.nodes.table[row[i]]
        if not all_kinds:
            return [("timer", i, *t) for t in node.timers if t[0] in CLOSING]
        found: list[Move] = [("timer", i, *t) for t in node.timers if at_rest or t[0] not in BREAKDOWN_TIMERS]
        if not at_rest and node.calls:
            lost = self.lost_calls(row, i // self.width)
            found += [("timer", i, "store", call) for call in node.calls if call not in lost]
        return found

    def lapsed(self, row: Row) -> list[MemberId]:
        """Return the members whose process is dead but whose lease in the store has not expired yet."""
        return [m for m in self.registers.table[row[self.register]].leases if self.seat(row, m) is None]

    def leases(self, row: Row) -> list[Move]:
        """Return the transitions from the state ``row`` in which a lease expires or is acquired again."""
        leases = self.registers.table[row[self.register]].leases
        found: list[Move] = [("expire", m.replica, m.incarnation) for m in self.lapsed(row)]
        for seat in range(self.seats):
            number = row[seat * self.width]
            member = self.nodes.table[number].member if number else None
            if member in leases and row[self.budget + LAPSES]:
                found.append(("lapse", member.replica, member.incarnation))
            elif member is not None and member not in leases and not self._renewing(row, seat):
                found.append(("timer", seat * self.width, "renew", 0))
        return found

    def _renewing(self, row: Row, seat: Seat) -> bool:
        """Whether the leader in ``seat`` awaits the answer to a lease renewal, which may fence it off."""
        asked, answered = (self.queues.items[row[slot + seat]] for slot in (self.requests, self.answers))
        nodes = self.nodes
        return any(isinstance(nodes.requests[n], s.Renew) for _, n in asked) or any(
            isinstance(nodes.answers[n], s.Renewed) for _, n in answered
        )

    def _faults(self, row: Row) -> list[Move]:
        left = row[self.budget : self.cut]
        if not any(left):
            return []
        found: list[Move] = []
        for seat in range(self.seats):
            alive = row[seat * self.width] != 0
            if left[CRASHES] and alive:
                found.append(("crash", seat))
            if left[STOPS] and alive:
                found.append(("stop", self.ranks(seat)[-1]))
            if left[LOST] and row[self.requests + seat] and self.first(row, self.requests + seat)[0]:
                found.append(("lose", seat))
        for r in range(self.replicas):
            alive = row[r * self.width] != 0
            if left[RESTARTS] and not alive:
                found.append(("restart", r))
            if left[ZOMBIES] and alive and not row[(r + self.replicas) * self.width]:
                found.append(("succeed", r))
        if left[CLOSES]:
            nodes = self.nodes.table
            found += [("withdraw", i) for i in range(self.size) if row[i] and nodes[row[i]].device.half_sent]
        if left[SHRINKS] and self._may_shrink(row):
            found.append(("shrink", self.replicas - 1))
        if left[PARTITIONS]:
            parted: Any = self.queues.items[row[self.severed]]
            found += [
                ("sever", a, b) for a, b in combinations(range(self.replicas), 2) if (a, b) not in parted
            ]
        if left[LOSSES]:
            found += [("forget", heads) for heads in range(self.registers.memory(row[self.register]) + 1)]
        return found

    def _may_shrink(self, row: Row) -> bool:
        """Whether the search may make the last replica lose a GPU now.

        With the pace ``quickest-first``, the first loss is tried only before the replica has applied a step.
        Later steps are like the first, so a loss in one of them would show nothing new.
        """
        leader, first = (
            row[(self.replicas - 1) * self.width],
            row[self.budget + SHRINKS] == self.bounds.shrinks,
        )
        if not leader or row[self.gpu_lost]:
            return False
        return not (first and self.bounds.pace != "any" and self.nodes.table[leader].device.state[0])
