"""Defines the layout of a *row*, the tuple of integers in which the model checker encodes a job's state.

A *seat* is the section of a row for one replica: the state of each rank, and the queues to and from the
store. If replaced processes may keep running (zombies), each replica has a second seat for them.
"""

from typing import TypeAlias

from ftruntime.protocol.ids import Address, Replica

from .bounds import Bounds

Row: TypeAlias = tuple[int, ...]
Seat: TypeAlias = int

CRASHES, RESTARTS, LOST, TIMERS, CLOSES, LAPSES, PARTITIONS, ZOMBIES, LOSSES, SHRINKS, STOPS = range(11)


class Layout:
    """Gives the offset of each field in the tuple of integers that encodes a job's state.

    The fields are: each rank's state (0: dead) and pending connection resets; the messages between each pair
    of ranks; each leader's store requests, answers and watch events; dead leaders' requests that may still
    run; the store's content; starts per replica; the remaining fault budget; commits that were rolled back,
    or lost by the store; members that died, or finished; partitioned pairs of replicas; whether the operator
    has confirmed a rebuild; whether the last replica lacks a GPU; checkpoints saved without the store; and
    whether the leaders rely on a launcher.
    """

    def __init__(self, bounds: Bounds) -> None:
        self.replicas, self.width = bounds.replicas, bounds.ranks
        self.seats = bounds.replicas * (2 if bounds.zombies or bounds.start == "succeeded" else 1)
        self.places: list[Address] = [
            (s % self.replicas, p) for s in range(self.seats) for p in range(self.width)
        ]
        n, seats = len(self.places), self.seats
        self.index: dict[Address, int] = {at: i for i, at in reversed(list(enumerate(self.places)))}
        self.size = n
        self.links = n
        self.requests = n + n * n
        self.answers, self.watches, self.orphans = (self.requests + k * seats for k in (1, 2, 3))
        self.register = self.requests + 4 * seats
        self.resets = self.register + 1
        self.lives = self.resets + n
        self.budget = self.lives + self.replicas
        self.cut = self.budget + STOPS + 1
        self.lost = self.cut + 1
        self.dead = self.lost + 1
        self.severed = self.dead + 1
        self.confirmed = self.severed + 1
        self.gpu_lost = self.confirmed + 1
        self.ended = self.gpu_lost + 1
        self.unlisted = self.ended + 1
        self.launched = self.unlisted + 1
        self.length = self.launched + 1

    def ranks(self, seat: Seat) -> range:
        """Return where an encoded state keeps the ranks of the replica instance ``seat``, the leader
        first."""
        return range(seat * self.width, (seat + 1) * self.width)

    def seats_of(self, replica: Replica) -> range:
        """Return the sections of an encoded state that belong to ``replica``: one for its current processes,
        and perhaps one for replaced processes that still run."""
        return range(replica, self.seats, self.replicas)

    def left_behind(self, i: int) -> bool:
        """Whether the rank index ``i`` belongs to a process that was replaced but may still be running."""
        return i >= self.replicas * self.width

    def link(self, i: int, j: int) -> int:
        return self.links + i * self.size + j
