"""Schedules the model checker's events fairly and without new faults, so that the job can make progress.

Everything in flight is delivered, round robin, before devices finish; otherwise the schedule itself could
starve the job. Periodically, and whenever nothing is in flight, resets are delivered, dead processes lose
their leases and pending messages, and launchers restart them. Timers fire when no other move is left.
"""

from collections.abc import Callable

from ftruntime.protocol.head import Status

from .job import ExploredJob, Move, Row
from .nodes import BREAKDOWN_TIMERS

REPAIR = 8  # every so many moves launchers and leases get their turn, if others go on
POLL = 50  # and every so many a leader reads the head anew, in case its view of the store fell behind
PATIENCE = 3  # store polls per leader without a change before giving up
LOOKS = ("poll", "renew")
# Timers that fire while others train, by their turn. A renewal's roll call shows that a stall has ended.
PERIODIC = {POLL - 2: "renew", POLL - 1: "poll"}


class Fair:
    """Chooses state transitions fairly and without faults, skipping those for which ``held(move)`` is
    true."""

    def __init__(self, job: ExploredJob, held: Callable[[Move], bool] = lambda move: False) -> None:
        self._job, self._held = job, held
        self._last: dict[tuple[object, ...], int] = {}  # when something last happened there
        self._turn = -1
        self._looks = self._seen = 0

    def next(self, row: Row) -> Move | None:
        """Return the next transition from the state ``row``, or None if nothing can happen any more."""
        self._turn += 1
        if row[self._job.register] != self._seen:
            self._seen, self._looks = row[self._job.register], 0
        move = self._choose(row)
        self._looks += move is not None and move[0] == "timer" and move[2] in LOOKS
        return move

    def _choose(self, row: Row) -> Move | None:
        job = self._job
        moves = self._allowed(job.progress(row))
        moves = [m for m in moves if m[0] != "device"] or moves
        leader = self._turn // POLL % job.seats * job.width
        if name := PERIODIC.get(self._turn % POLL):
            if self._may_look(row, looking := ("timer", leader, name, 0)):
                return looking
        if moves and self._turn % REPAIR:
            return self._longest_ago(moves)
        repair = self._allowed(self._repairs(row))
        return repair[0] if repair else self._longest_ago(moves) if moves else self._time(row)

    def _allowed(self, moves: list[Move]) -> list[Move]:
        return [move for move in moves if not self._held(move)]

    def _may_look(self, row: Row, move: Move) -> bool:
        assert isinstance(move[1], int)
        return row[move[1]] > 0 and not self._held(move)

    def _longest_ago(self, moves: list[Move]) -> Move:
        chosen = min(moves, key=lambda move: self._last.get(move[:3], -1))
        self._last[chosen[:3]] = self._turn
        return chosen

    def _repairs(self, row: Row) -> list[Move]:
        """Return the transitions that recover from partitions and crashes, even while other replicas
        train."""
        job = self._job
        found: list[Move] = [("heal", *pair) for pair in job.queues.items[row[job.severed]]]
        found += [("reset", i) for i in range(job.size) if row[i] and row[job.resets + i]]
        found += [("expire", member.replica, member.incarnation) for member in job.lapsed(row)]
        found += [("restart", r) for r in range(job.replicas) if row[r * job.width] == 0]
        return found + [move for move in job.leases(row) if move[0] == "timer"]

    def _time(self, row: Row) -> Move | None:
        job, table = self._job, self._job.nodes.table
        due: list[Move] = [("timer", i, *t) for i in range(job.size) if row[i] for t in table[row[i]].timers]
        if due := self._allowed([move for move in due if move[2] not in BREAKDOWN_TIMERS]):
            return self._longest_ago(due)
        looks: list[Move] = [("timer", s * job.width, name, 0) for s in range(job.seats) for name in LOOKS]
        looks = [move for move in looks if self._may_look(row, move)]
        if not looks or self._looks >= PATIENCE * len(looks):
            return self._say(row)
        return looks[self._looks % len(looks)]

    def _say(self, row: Row) -> Move | None:
        """Return the transition in which an operator approves rebuilding a lost head, or None if not due."""
        head = self._job.registers.table[row[self._job.register]].head
        if row[self._job.confirmed] or (head is not None and head.status is not Status.LOST):
            return None
        return ("confirm", 0)
