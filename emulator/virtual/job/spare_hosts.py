"""Tracks the buildings of an emulated job's spare hosts, and assigns spares to replicas.

Spares are chosen by the real launcher's rule (``ftruntime/launch/rules/placement.py``). That rule replaces
every broken host while any building has a spare, so a replica can come to span buildings. That does not slow
the replica here, because the network within a replica is not modelled.
"""

import heapq
from collections.abc import Mapping

from ftruntime.launch.rules.placement import Host, lay_out, place_replica
from ftruntime.protocol.ids import Replica


class SpareHosts:
    """Tracks ``spares`` spare hosts, which begin evenly spread over the buildings that the job uses.

    Each replica needs ``seats`` hosts. The time ``now`` must never decrease from call to call.

    spanning:  the replicas whose hosts stand in several buildings
    """

    def __init__(self, replicas: int, seats: int, buildings: int, spares: int) -> None:
        self._homes = lay_out(replicas, buildings)
        self._seats = seats
        used = min(replicas, buildings)
        self._free = [len(range(building, spares, used)) for building in range(used)]
        self._in_repair: list[tuple[float, int]] = []  # a heap: when a host returns, and to which building
        self._seated: dict[Replica, list[int]] = {}  # the building of each seat, once one has changed
        self.spanning: set[Replica] = set()

    def count(self, now: float) -> int:
        """Return the number of free spare hosts. A repaired host becomes a spare in its own building."""
        while self._in_repair and self._in_repair[0][0] <= now:
            self._free[heapq.heappop(self._in_repair)[1]] += 1
        return sum(self._free)

    def place(self, replica: Replica, broken: Mapping[int, float]) -> None:
        """Choose the hosts of the next life of ``replica``. ``broken`` maps the index of each broken host in
        the replica to the time at which it is repaired. There must be a spare for each of them."""
        if len(self._free) == 1:  # all spares are alike
            self._free[0] -= len(broken)
            for repaired_at in broken.values():
                heapq.heappush(self._in_repair, (repaired_at, 0))
        elif broken or replica in self.spanning:
            self._choose(replica, broken)

    def _choose(self, replica: Replica, broken: Mapping[int, float]) -> None:
        before = self._seated.get(replica) or [self._homes[replica]] * self._seats
        seats = [Host(str(seat), (str(building),)) for seat, building in enumerate(before)]
        offers = [host for seat, host in enumerate(seats) if seat not in broken]
        for building, count in enumerate(self._free):
            place = (str(building),)
            offers += [Host(f"{building}/{number}", place) for number in range(min(count, self._seats))]
        after = self._seated[replica] = [int(host.place[0]) for host in place_replica(seats, offers) if host]
        for seat, (old, new) in enumerate(zip(before, after, strict=True)):
            self._free[new] -= 1
            if seat in broken:
                heapq.heappush(self._in_repair, (broken[seat], old))
            else:
                self._free[old] += 1
        self.spanning.discard(replica)
        if len(set(after)) > 1:
            self.spanning.add(replica)
