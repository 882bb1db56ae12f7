"""Chooses the hosts of a replica from the network's topology (docs/cluster.md). It does no I/O.

A *place* is a path of ever smaller domains, such as ``("building-1", "rack-7")``. A host without a label has
the empty place, so such hosts form no domain of their own. A *seat* is here a host's index in its replica.
The rules, the strongest first:

1. Hosts with a ``flaw`` are used only if the others are too few.
2. The replica lies in the smallest domain that can hold it.
3. A host keeps its seat, and a spare comes from as near to the empty seat as possible.
4. A new replica goes where most hosts are free, which leaves spares in every domain.
"""

import functools
from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from ...protocol.proximity import Place as Place


class Host(NamedTuple):
    """Describes a candidate host for a replica. Hosts with a lower ``flaw`` score are preferred."""

    name: str
    place: Place = ()
    flaw: int = 0


def place_replica(seats: Sequence[Host | None], free: Sequence[Host]) -> list[Host | None]:
    """Choose the hosts for a replica's next start, in rank order, with None where no host is left.

    seats:  the hosts of its previous start, in rank order. A host that is not in ``free`` is replaced
    free:   all available hosts, including the replica's own. Of equally good hosts, the first is chosen
    """
    seated = {host.name for host in seats if host is not None}
    usable = _least_flawed(free, len(seats), seated)
    chosen = {host.name: host for host in _smallest_domain(usable, len(seats), seated)}
    spares = _by_domain(host for host in chosen.values() if host.name not in seated)
    taken: set[str] = set()
    result: list[Host | None] = []
    near: Place = ()
    for earlier in seats:
        if earlier is None:  # it is filled from near the seat before it
            host = _take_nearest(spares, near, taken)
        else:
            host = chosen.get(earlier.name) or _take_nearest(spares, earlier.place, taken)
        if host is not None:
            near = host.place
        result.append(host)
    return result


@functools.lru_cache(maxsize=64)
def lay_out(replicas: int, buildings: int) -> tuple[int, ...]:
    """Return the building in which each replica of a new job is placed. The buildings are taken to be equally
    large, with room for all replicas."""
    taken = [0] * min(replicas, buildings)
    result = []
    for _ in range(replicas):
        # Only the differences in free room decide, so one host stands for the room for a whole replica.
        most = max(taken)
        free = [
            Host(f"{building}/{room}", (str(building),))
            for building, count in enumerate(taken)
            for room in range(most - count + 1)
        ]
        (host,) = place_replica([None], free)
        assert host is not None
        result.append(int(host.place[0]))
        taken[result[-1]] += 1
    return tuple(result)


def is_scattered(hosts: Iterable[Host | None]) -> bool:
    """Return whether the hosts differ in their network location, such as their rack or building."""
    return len({host.place for host in hosts if host is not None}) > 1


def _least_flawed(free: Sequence[Host], count: int, seated: set[str]) -> list[Host]:
    """Return all healthy hosts in ``free``, plus the least faulty others if needed to reach ``count``."""
    ranked = sorted(free, key=lambda host: (host.flaw, host.flaw > 0 and host.name not in seated))
    return ranked[: max(count, sum(not host.flaw for host in free))]


def _by_domain(hosts: Iterable[Host]) -> dict[Place, deque[Host]]:
    domains = defaultdict[Place, deque[Host]](deque)
    for host in hosts:
        for depth in range(len(host.place) + 1):
            domains[host.place[:depth]].append(host)
    return domains


def _smallest_domain(hosts: list[Host], count: int, seated: set[str]) -> Sequence[Host]:
    """Return the hosts of the smallest network domain (rack, building ...) that has at least ``count`` hosts,
    or all ``hosts`` if no domain has that many."""
    domains = _by_domain(hosts)

    def merit(place: Place) -> tuple[int, int, int]:
        members = domains[place]
        return len(place), sum(host.name in seated for host in members), len(members)

    large_enough = [place for place, members in domains.items() if len(members) >= count]
    return domains[max(large_enough, key=merit)] if large_enough else hosts


def _take_nearest(spares: dict[Place, deque[Host]], place: Place, taken: set[str]) -> Host | None:
    for depth in reversed(range(len(place) + 1)):
        waiting = spares.get(place[:depth], deque())
        while waiting:
            host = waiting.popleft()
            if host.name not in taken:  # each host waits in all domains that contain it
                taken.add(host.name)
                return host
    return None
