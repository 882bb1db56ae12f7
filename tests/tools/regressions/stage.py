"""Extends ``World`` with the other faults of a script: partitions, zombies and a store's data loss.

A *zombie* is a process that keeps running after it was replaced. It is stored under its replica's number plus
``OLD``. It can still reach the store, but has no connection to other replicas.
"""

from collections.abc import Sequence
from typing import Final

from ftruntime.protocol import events as e
from ftruntime.protocol import messages as m
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.ids import Address, Incarnation, MemberId, Replica
from ftruntime.protocol.leader import Leader
from ftruntime.protocol.store import Request
from tests.tools.explore.world import Action, World

OLD: Final = 100


def named(at: Address) -> Address:
    """Return the address by which other ranks know the rank at ``at``. It differs only for a zombie."""
    return at[0] % OLD, at[1]


class Stage(World):
    """Extends the simulated job with more faults. Sends between the (from, to) pairs in ``parted`` fail."""

    def __init__(self, config: JobConfig) -> None:
        super().__init__(config)
        self.parted: set[tuple[Replica, Replica]] = set()
        self.strays: dict[Replica, tuple[tuple[int, Request], ...]] = {}  # in flight at the last crash
        self._refusing: dict[Replica, MemberId] = {}  # dead lives whose host refuses connections

    def leaders(self) -> list[Leader]:
        return [rank.leader for rank in self.ranks.values() if rank.leader is not None]

    def next_item(self, action: Action) -> object:
        """Return what ``action``, which is no timer, would deliver, or None if its queue is empty."""
        replica = action.at[0]
        queue: Sequence[object]
        if action.kind == "message":
            queue = self.links.get((action.at, action.to), ())
        elif action.kind == "device":
            queue = self.devices[action.at].pending if action.at in self.devices else ()
        elif action.kind == "watch":
            queue = self.watches.get(replica, ())
        else:
            queue = [item for _, item in getattr(self, action.kind + "s").get(replica, ())]
        return queue[0] if queue else None

    def crash(self, replica: Replica, seen: bool = True, silent: bool = True) -> None:
        """Kill ``replica``. Unless ``silent``, its connections are reset, and new ones are refused."""
        member = self.member(replica)
        self.strays[replica] = self.requests.get(replica, ())
        super().crash(replica, seen)
        if member is not None and not silent:
            self._refusing[replica] = member
            self.lost(member.replica, member.incarnation)

    # -- replicas that lose each other ---------------------------------------------------------------

    def part(self, one: Replica, other: Replica) -> None:
        """Reset all connections between two replicas, and block new ones until ``join``."""
        for source, to in ((one, other), (other, one)):
            self.parted.add((source, to))
            for link in [k for k in self.links if (k[0][0], k[1][0]) == (source, to)]:
                del self.links[link]
        for source, to in ((one, other), (other, one)):
            for at in [a for a in self.ranks if a[0] == source]:
                self._tell_lost(at, to, "connection reset")

    def join(self, one: Replica, other: Replica) -> None:
        self.parted -= {(one, other), (other, one)}

    def _tell_lost(self, at: Address, peer: Replica, reason: str) -> None:
        member = self.member(peer)
        if member is not None:
            self.tell(at, e.PeerLost(member.replica, member.incarnation, reason))

    def _deliver(self, source: Address, to: Address) -> None:
        if (source[0], to[0]) in self.parted:
            self._take(source, to)
            self._tell_lost(source, to[0], "no route")
            return
        super()._deliver(source, to)
        gone = self._refusing.get(to[0])
        if gone is not None and to not in self.ranks and source in self.ranks:
            self.tell(source, e.PeerLost(gone.replica, gone.incarnation, "connection refused"))

    # -- lives that overlap --------------------------------------------------------------------------

    def succeed(self, replica: Replica) -> None:
        """Restart ``replica`` while its old processes run on, as a launcher does that presumes it dead."""
        left = replica + OLD

        def moved(at: Address) -> Address:
            return (left, at[1]) if at[0] == replica else at

        self.ranks = {moved(at): rank for at, rank in self.ranks.items()}
        self.devices = {moved(at): device for at, device in self.devices.items()}
        self.timers = {moved(at): timers for at, timers in self.timers.items()}
        self.links = {(moved(a), moved(b)): queue for (a, b), queue in self.links.items()}
        self.requests[left] = self.requests.pop(replica)
        self.answers[left] = self.answers.pop(replica)
        self.watches[left] = self.watches.pop(replica)
        self.start(replica)

    def _send(self, source: Address, to: Address, message: m.Message) -> None:
        if source[0] < OLD:
            super()._send(source, to, message)
        elif to[0] == named(source)[0]:
            super()._send(source, (source[0], to[1]), message)

    def tell(self, at: Address, event: e.Event) -> None:
        """Deliver ``event`` to rank ``at``. A replaced process's message gets its original sender address."""
        if isinstance(event, e.Received) and event.source[0] >= OLD:
            event = e.Received(named(event.source), event.message)
        super().tell(at, event)

    def lost(self, replica: Replica, incarnation: Incarnation, reason: str = "connection reset") -> None:
        """Tell every live rank of the other replicas that this incarnation of ``replica`` is gone."""
        for at in [a for a in self.ranks if named(a)[0] != replica]:
            self.tell(at, e.PeerLost(replica, incarnation, reason))

    # -- a store that loses what it had --------------------------------------------------------------

    def forget(self, heads: int) -> None:
        """Restart the store without its last ``heads`` heads, or empty if that is 0. Answers and watch events
        in flight are lost. Raises ValueError if there were not so many heads."""
        if heads:
            self.register.go_back(heads)
        else:
            self.register.wipe()
        for queues in (self.answers, self.watches):
            queues.update(dict.fromkeys(queues, ()))
