"""Implements the model checker's state transitions (*moves*), which ``ExploredJob.moves`` lists.

A crash is modelled in more detail than in ``World.crash``. Messages of the dead process may still arrive
until the receiver sees the reset or the replica restarts, and its lease may end at any time (at once if the
launcher saw the crash). Message loss needs no move: it differs from delay only in the eventual outcome, which
``liveness`` checks.

A superseded process that keeps running (a zombie) receives nothing more from peers. A peer receives its
messages until it sees the connection reset. The zombie's connection to the store keeps working.
"""

from collections.abc import Callable
from typing import TypeAlias

from ftruntime.protocol import store as s
from ftruntime.protocol import timeline
from ftruntime.protocol.head import Status, successor
from ftruntime.protocol.ids import Lineage, MemberId, Replica
from ftruntime.protocol.leaving import DISMISSED, GROWS

from .bounds import Bounds
from .invariants import Invariants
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
from .nodes import OVER, EventOutcome
from .registers import Served
from .under_way import Move, UnderWay

Result: TypeAlias = tuple[Row, tuple[str, ...]]
Wrong: TypeAlias = tuple[str, ...]

CLOSING = frozenset({"close", "grace", "rest"})  # timers that may end a round early


class Carrier(UnderWay):
    """Applies the model checker's transitions (*moves*) to a *row*, the integers that encode a job's state.

    Each kind of move has a method, which returns any violations. The method's arguments are the old row, the
    row to modify, where the move happens, and whether the move is exempt from the fault budget.
    """

    def __init__(self, bounds: Bounds) -> None:
        super().__init__(bounds)
        self.invariants = Invariants(self)
        self._quiet: dict[int, bool] = {}
        self._carriers: dict[object, Callable[..., Wrong]] = {
            "message": self._message,
            "device": self._device,
            "timer": self._timer,
            "reset": self._reset,
            "answer": self._answer,
            "watch": self._watch,
            "request": self._request,
            "lose": self._lose,
            "orphan": self._orphan,
            "expire": self._expire,
            "lapse": self._lapse,
            "crash": self._crash,
            "restart": self._restart,
            "succeed": self._succeed,
            "sever": self._sever,
            "heal": self._heal,
            "forget": self._forget,
            "confirm": self._confirm,
            "shrink": self._shrink,
            "repair": self._repair,
            "stop": self._stop,
            "withdraw": self._withdraw,
            "adopt": self._adopt,
        }

    def do(self, row: Row, move: Move, free: bool = False) -> Result:
        """Apply the transition ``move`` to the state ``row``. Return the next state and any violations.

        free: the move is not charged to the budget of faults
        """
        new = list(row)
        wrong = self._carriers[move[0]](row, new, *move[1:], free)
        return tuple(new), wrong

    # -- ranks ---------------------------------------------------------------------------------------

    def _message(self, row: Row, new: list[int], i: int, j: int, free: bool) -> Wrong:
        slot = self.link(i, j)
        new[slot] = self.queues.rest(row[slot])
        return self._step(new, j, ("message", self.places[i], self.first(row, slot)))

    def _device(self, row: Row, new: list[int], i: int, free: bool) -> Wrong:
        return self._step(new, i, ("device",))

    def _withdraw(self, row: Row, new: list[int], i: int, free: bool) -> Wrong:
        new[self.budget + CLOSES] -= 1
        return self._step(new, i, ("withdraw",))

    def _timer(self, row: Row, new: list[int], i: int, name: str, tag: int, free: bool) -> Wrong:
        seat = i // self.width
        if name == "store":
            free = free or tag in self.lost_calls(row, seat)
            for slot in (self.requests + seat, self.answers + seat):
                given_up = tuple((0 if c == tag else c, n) for c, n in self.queues.items[row[slot]])
                new[slot] = self.queues.number(given_up)
        elif not free:
            free = name in ("renew", "poll") or not self.progress(row)
        if not free:
            new[self.budget + (CLOSES if name in CLOSING and row[self.budget + CLOSES] else TIMERS)] -= 1
        return self._step(new, i, ("timer", name, tag))

    def _reset(self, row: Row, new: list[int], i: int, free: bool) -> Wrong:
        slot = self.resets + i
        replica, incarnation = self.first(row, slot)
        new[slot] = self.queues.rest(row[slot])
        for seat in self.seats_of(replica):
            source = seat * self.width + self.places[i][1]
            if not row[source] or self.left_behind(source):
                new[self.link(source, i)] = 0
        return self._step(new, i, ("reset", replica, incarnation))

    def _step(self, new: list[int], i: int, event: tuple[object, ...]) -> Wrong:
        if not new[i]:
            return ()  # a dead rank: what arrives there is gone
        return self._carry_out(new, i, self.nodes.step(new[i], event))

    def _carry_out(self, new: list[int], i: int, outcome: EventOutcome) -> Wrong:
        seat = i // self.width
        if outcome.ending or not outcome.node:
            wrong = self.invariants.grows(tuple(new), seat) if outcome.ending == GROWS else ()
            new[self.budget + RESTARTS] += outcome.ending == GROWS
            if outcome.ending == OVER:
                wrong = self.invariants.ends(tuple(new), seat)
                new[self.ended] = self.queues.push(new[self.ended], self.nodes.table[new[i]].member)
            if outcome.unlisted is not None:
                new[self.unlisted] = self.queues.push(new[self.unlisted], outcome.unlisted)
            if outcome.ending == DISMISSED:
                wrong = self.invariants.dismissed(tuple(new), seat)
            self._die(new, seat)
            return outcome.wrong + wrong
        new[i] = outcome.node
        for to, message in outcome.sends:
            j = self._at(i, to)
            if new[j] and self._passes(new, i, j):
                slot = self.link(i, j)
                new[slot] = self.queues.push(new[slot], message)
        slot = self.requests + seat
        for request in outcome.requests:
            new[slot] = self.queues.push(new[slot], request)
        return outcome.wrong

    def _at(self, i: int, to: tuple[int, int]) -> int:
        """Return the index of the rank that gets what rank ``i`` sends to the (replica, position) ``to``.

        Within a replica, a message stays in the sender's incarnation. So a replaced process that still runs
        reaches the other old ranks, and not their replacements.
        """
        return i // self.width * self.width + to[1] if to[0] == self.places[i][0] else self.index[to]

    def _passes(self, new: list[int], i: int, j: int) -> bool:
        """Whether rank ``i`` can send to rank ``j``. If they are partitioned, queue a connection reset."""
        a, b = self.places[i][0], self.places[j][0]
        if a == b:
            return True
        if new[self.severed] and (min(a, b), max(a, b)) in self.queues.items[new[self.severed]]:
            self._tell_reset(new, i, j // self.width)
            return False
        resets = self.queues.items[new[self.resets + j]]
        return not self.left_behind(i) or any(replica == a for replica, _ in resets)

    def _tell_reset(self, new: list[int], i: int, seat: Seat) -> None:
        """Queue an event telling rank ``i`` that its connection to the replica instance ``seat`` was
        reset."""
        number = new[seat * self.width]
        member = self.nodes.table[number].member if number else None
        notice = None if member is None else (member.replica, member.incarnation)
        if notice is not None and new[i] and notice not in self.queues.items[new[self.resets + i]]:
            new[self.resets + i] = self.queues.push(new[self.resets + i], notice)

    # -- the store -----------------------------------------------------------------------------------

    def _answer(self, row: Row, new: list[int], seat: Seat, free: bool) -> Wrong:
        slot = self.answers + seat
        new[slot] = self.queues.rest(row[slot])
        return self._step(new, seat * self.width, ("answer", *self.first(row, slot)))

    def _watch(self, row: Row, new: list[int], seat: Seat, free: bool) -> Wrong:
        slot = self.watches + seat
        new[slot] = self.queues.rest(row[slot])
        return self._step(new, seat * self.width, ("watch", self.first(row, slot)))

    def _request(self, row: Row, new: list[int], seat: Seat, free: bool) -> Wrong:
        slot = self.requests + seat
        call, request = self.first(row, slot)
        new[slot] = self.queues.rest(row[slot])
        served = self._serve(row, seat, request)
        if not self._says_nothing(served.answer):
            new[self.answers + seat] = self.queues.push(row[self.answers + seat], (call, served.answer))
        return self._publish(row, new, served)

    def _lose(self, row: Row, new: list[int], seat: Seat, free: bool) -> Wrong:
        slot = self.requests + seat
        _, request = self.first(row, slot)
        new[slot] = self.queues.rest(row[slot])
        new[self.budget + LOST] -= 1
        return self._publish(row, new, self._serve(row, seat, request))

    def _orphan(self, row: Row, new: list[int], seat: Seat, free: bool) -> Wrong:
        slot = self.orphans + seat
        new[slot] = self.queues.rest(row[slot])
        return self._publish(row, new, self._serve(row, seat, self.first(row, slot)))

    def _serve(self, row: Row, seat: Seat, request: int) -> Served:
        replica = self.places[seat * self.width][0]
        served = self.registers.serve(row[self.register], replica, request)
        if served.founded and not row[self.confirmed] and row[self.lost] and row[self.lives + replica] > 1:
            steps = len(self.queues.items[row[self.lost]])
            wrong = (
                f"replica {replica} founds the job anew: {steps} committed steps are gone, and nobody said so"
            )
            return served._replace(wrong=(*served.wrong, wrong))
        return served

    def _expire(self, row: Row, new: list[int], r: Replica, life: int, free: bool) -> Wrong:
        return self._publish(row, new, self.registers.expire(row[self.register], MemberId(r, life)))

    def _lapse(self, row: Row, new: list[int], r: Replica, life: int, free: bool) -> Wrong:
        new[self.budget + LAPSES] -= 1
        return self._expire(row, new, r, life, free)

    def _forget(self, row: Row, new: list[int], heads: int, free: bool) -> Wrong:
        """Simulate a store restart that loses the last ``heads`` writes of the head, or all data if that is
        0. Responses and watch events in flight are lost with the connections."""
        new[self.budget + LOSSES] -= 1
        left = new[self.budget + LOSSES] > 0
        new[self.register], lost = self.registers.forget(row[self.register], heads, left)
        self._add(new, self.lost, lost)
        new[self.answers : self.watches + self.seats] = [0] * (2 * self.seats)
        return ()

    def _confirm(self, row: Row, new: list[int], seat: Seat, free: bool) -> Wrong:
        """Deliver the operator's order to rebuild the head that the store has lost, although some replicas
        have not reported. It goes to the leader of the process ``seat``."""
        new[self.confirmed] = 1
        return self._step(new, seat * self.width, ("confirm",))

    def _publish(self, row: Row, new: list[int], served: Served) -> Wrong:
        new[self.register] = served.register
        for seat in range(self.seats):
            if row[seat * self.width]:
                slot = self.watches + seat
                for change in served.changes:
                    new[slot] = self.queues.push(new[slot], change)
        wrong = served.wrong
        if served.committed:
            wrong += self.invariants.committed(row)
        if self.bounds.shrinks:
            wrong += self.invariants.shares(row, served.register)
        if served.rebuilt and not row[self.confirmed]:
            wrong += self.invariants.rebuilt(row, served.register)
        if served.cut:
            wrong += self.invariants.cut(row, served.cut)
        if served.cut or served.trimmed:
            self._add(new, self.cut, served.cut + served.trimmed)
        return wrong

    def _add(self, new: list[int], slot: int, lineages: tuple[Lineage, ...]) -> None:
        new[slot] = self.queues.number(tuple(sorted({*self.queues.items[new[slot]], *lineages})))

    def _says_nothing(self, answer: int) -> bool:
        found = self._quiet.get(answer)
        if found is None:
            thing = self.nodes.answers[answer]
            found = self._quiet[answer] = isinstance(thing, s.PutDone | s.Renewed) and not thing.fenced
        return found

    # -- lives and connections -------------------------------------------------------------------------

    def _crash(self, row: Row, new: list[int], seat: Seat, free: bool) -> Wrong:
        new[self.budget + CRASHES] -= 1
        self._die(new, seat)
        return ()

    def _stop(self, row: Row, new: list[int], i: int, free: bool) -> Wrong:
        new[self.budget + STOPS] -= 1
        return self._step(new, i, ("stop",))

    def _adopt(self, row: Row, new: list[int], index: int, free: bool) -> Wrong:
        if (head := self.head(row)) is None:
            return ()
        listing = timeline.with_listed(self.config, head, self.queues.items[row[self.unlisted]][index])
        if listing is None or head.status is Status.LOST:
            return ()
        adopted = successor(head, chain=listing.chain, checkpoints=listing.checkpoints, by=None)
        request = self.nodes.requests.number(s.Cas(*head.order, adopted))
        return self._publish(row, new, self._serve(row, 0, request))

    def _shrink(self, row: Row, new: list[int], r: Replica, free: bool) -> Wrong:
        new[self.budget + SHRINKS] -= 1
        new[self.budget + RESTARTS] += 1
        new[self.gpu_lost] = 1
        self._die(new, r)
        return ()

    def _repair(self, row: Row, new: list[int], r: Replica, free: bool) -> Wrong:
        new[self.gpu_lost] = 0
        return self._step(new, r * self.width, ("grow",))

    def _restart(self, row: Row, new: list[int], r: Replica, free: bool) -> Wrong:
        new[self.budget + RESTARTS] -= not free
        for i in self.ranks(r):
            new[self.link(i, 0) : self.link(i, self.size)] = [0] * self.size
        return self._start(new, r)

    def _start(self, new: list[int], r: Replica) -> Wrong:
        life = new[self.lives + r]
        new[self.lives + r] = life + 1
        layout = self.bounds.shrunk() if new[self.gpu_lost] and r == self.replicas - 1 else None
        wrong: Wrong = ()
        for i in self.ranks(r):
            started = self.nodes.start(self.places[i], life, layout, bool(new[self.launched]))
            wrong += self._carry_out(new, i, started)
        return wrong

    def _succeed(self, row: Row, new: list[int], r: Replica, free: bool) -> Wrong:
        """Restart replica ``r`` while its old processes run on, as a launcher does that presumes it dead."""
        new[self.budget + ZOMBIES] -= 1
        left = r + self.replicas
        moved = dict(zip(self.ranks(r), self.ranks(left), strict=True))
        for i, old in moved.items():
            new[old], new[i] = row[i], 0
            new[self.resets + old], new[self.resets + i] = row[self.resets + i], 0
        for i in range(self.size):
            for j in range(self.size):
                if row[self.link(i, j)] and (i in moved or j in moved):
                    new[self.link(i, j)] = 0
                    new[self.link(moved.get(i, i), moved.get(j, j))] = row[self.link(i, j)]
        for kind in (self.requests, self.answers, self.watches):
            new[kind + left], new[kind + r] = row[kind + r], 0
        self._break_off(new, left)
        return self._start(new, r)

    def _die(self, new: list[int], seat: Seat) -> None:
        """Kill all processes of the replica instance ``seat``, and queue connection resets for its peers."""
        member = self.nodes.table[new[seat * self.width]].member
        if not self.left_behind(seat * self.width):
            self._break_off(new, seat)
        for i in self.ranks(seat):
            new[i] = new[self.resets + i] = 0
            for j in range(self.size):
                new[self.link(j, i)] = 0
        for _, request in self.queues.items[new[self.requests + seat]]:
            new[self.orphans + seat] = self.queues.push(new[self.orphans + seat], request)
        for slot in (self.requests, self.answers, self.watches):
            new[slot + seat] = 0
        if member is not None:
            new[self.dead] = self.queues.push(new[self.dead], member)

    def _break_off(self, new: list[int], seat: Seat) -> None:
        """Reset all connections between the replica instance ``seat`` and the other replicas."""
        replica = self.places[seat * self.width][0]
        for i, (other, _) in enumerate(self.places):
            if other != replica:
                self._tell_reset(new, i, seat)

    def _sever(self, row: Row, new: list[int], a: Replica, b: Replica, free: bool) -> Wrong:
        new[self.budget + PARTITIONS] -= 1
        new[self.severed] = self.queues.push(row[self.severed], (a, b))
        for one, other in ((a, b), (b, a)):
            for i in self.ranks(one):
                for j in self.ranks(other):
                    new[self.link(i, j)] = 0
                self._tell_reset(new, i, other)
        return ()

    def _heal(self, row: Row, new: list[int], a: Replica, b: Replica, free: bool) -> Wrong:
        left = tuple(pair for pair in self.queues.items[row[self.severed]] if pair != (a, b))
        new[self.severed] = self.queues.number(left)
        return ()
