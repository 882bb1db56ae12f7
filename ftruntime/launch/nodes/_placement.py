"""Decides which nodes a replica gets, and from where spares copy compile caches. It does no I/O."""

import functools
import heapq
import itertools
import math
import re
from collections import Counter
from collections.abc import Iterator
from typing import Final

from ftruntime.launch.rules.job_view import ReplicaView
from ftruntime.launch.rules.placement import Host, Place, is_scattered, place_replica
from ftruntime.observe.status_text import hosts_text
from ftruntime.protocol.ids import Replica
from ftruntime.wire import Endpoint

from ._fleet import Fleet, Joined, Part

JOIN_TICKS: Final = 60  # a replica that lacks nodes starts shrunk if no node has joined for this long
SETTLE_TICKS: Final = 15  # a new replica spans several domains only if no node has joined for this long
COPY_TICKS: Final = 30  # the longest pause between a spare's copies of compile caches; it doubles from 1
COPIES_A_TICK: Final = 8
GOLDEN: Final = 0.618034  # its multiples spread evenly over a replica's hosts, however few are taken
SCATTERED: Final = "waits for more nodes to join, so that it can lie in one domain"
Seats = list[Host | None]  # in rank order, with None where no node is left


class Placement:
    """Chooses among the nodes of ``fleet``, by the rules of ``place_replica``."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._joined_tick = 0  # of the last node
        self._free_at = Counter[Place]()  # the free nodes at the last count, and those that have joined since
        self._spans: dict[Replica, str] = {}  # the last line about a replica in several domains

    def joined(self, node: Joined) -> None:
        self._joined_tick = node.joined_tick
        self._free_at[node.report.place] += 1

    def count_free(self) -> list[Joined]:
        free = list(self._fleet.free())
        self._free_at = Counter([node.report.place for node in free])
        return free

    def reserve(self, replica: ReplicaView, may_shrink: bool, lost: frozenset[str]) -> Seats | str:
        """Return the nodes for the next life of ``replica``, or what it waits for.

        A replica's first life waits for all of its nodes as long as nodes keep joining. It asks again and
        again meanwhile, so the nodes are only counted until a choice can succeed.
        """
        fleet, number, needed = self._fleet, replica.number, self._fleet.seats
        found = len(list(itertools.islice(self._candidates(number), needed)))
        quiet_ticks = math.inf if number in fleet.parts else fleet.tick - self._joined_tick
        replica.has_too_few_nodes = found < needed and not (may_shrink and quiet_ticks >= JOIN_TICKS)
        if replica.has_too_few_nodes:
            fleet.release(number)  # two incomplete replicas may make a whole one
            excluded = list(fleet.excluded())
            more = f"; excluded: {hosts_text(excluded, len(excluded))}" if excluded else ""
            return f"waits for nodes: {found} of {needed} are free{more}"
        only_spares_lack = len(fleet.nodes) >= needed * fleet.job.replicas
        may_wait = quiet_ticks < (SETTLE_TICKS // 5 if only_spares_lack else SETTLE_TICKS)
        if may_wait and max(self._free_at.values(), default=0) < needed:
            return SCATTERED
        seats = self._choose(number, lost)
        return SCATTERED if may_wait and is_scattered(seats) else seats

    def span(self, replica: Replica, seats: Seats) -> str:
        """Return a line if ``seats`` lie in several domains, and not in those of the replica's last life."""
        places = Counter(".".join(seat.place) or "no known place" for seat in seats if seat is not None)
        line = hosts_text([f"{place} ({count})" for place, count in places.most_common()], len(places))
        before, self._spans[replica] = self._spans.get(replica), line
        if len(places) < 2 or line == before:
            return ""
        return f"replica {replica} spans {line}: no single domain has {len(seats)} good hosts free"

    def next_gpus(self, replica: Replica, lost: frozenset[str]) -> list[str]:
        count, needed = self._fleet.job.local_ranks, self._fleet.seats
        if lost or replica in self._fleet.parts:
            names = [seat.name if seat else "" for seat in self._choose(replica, lost)]
        else:  # any nodes are as good as the chosen ones to show which seats stay empty
            names = [node.name for node in itertools.islice(self._candidates(replica), needed)]
            names += [""] * (needed - len(names))
        return [gpu for name in names for gpu in (gpus_of(name, count) if name else [""] * count)]

    def _candidates(self, replica: Replica) -> Iterator[Joined]:
        fleet = self._fleet
        yield from fleet.running(replica)
        # A host whose --node-rank lies beyond --nnodes is a spare, even if it comes first.
        seats = math.inf if replica in fleet.parts else fleet.seats
        free = (node for node in fleet.free() if node.home in (None, replica))
        yield from (node for node in free if (node.report.node_rank or 0) < seats)

    def _choose(self, replica: Replica, lost: frozenset[str]) -> Seats:
        """Prefer healthy nodes, then suspect hosts, then nodes with lost GPUs. Among equal nodes, the hosts
        on which a rank failed most recently come last."""
        fleet, records, parts = self._fleet, self._fleet.records, self._fleet.parts.get(replica, [])
        seats = [part.seat for part in parts] or [None] * fleet.seats
        seated = {seat.name for seat in seats if seat is not None}

        def offer(node: Joined) -> Host:
            broken = len(lost.intersection(gpus_of(node.name, fleet.job.local_ranks))) if lost else 0
            # A suspect that has been seated again is not swapped out for another's failure.
            suspect = records[node.host].suspect and node.name not in seated
            return Host(node.name, node.report.place, 2 * broken + suspect)

        nodes = list(self._candidates(replica))
        nodes.sort(key=lambda node: (records[node.host].failed_at, _natural(node.report.place, node.name)))
        offers = [offer(node) for node in nodes]
        chosen = place_replica(seats, offers)
        if parts:  # a node that has lost its seat, and is needed all the same, gets that seat again
            needed = {host.name: host for host in chosen if host is not None}
            offers = [host for host in offers if host.name in needed]
            chosen = place_replica([needed.get(part.node, part.seat) for part in parts], offers)
        # Each node gets the seat that its --node-rank names, and the chosen ones share the rest.
        ranks = {fleet.nodes[host.name].report.node_rank: host for host in offers}
        fixed = {seat: ranks[seat] for seat in range(len(chosen)) if seat in ranks}
        names = {host.name for host in fixed.values()}
        others = (host for host in chosen if host is None or host.name not in names)
        return [fixed[seat] if seat in fixed else next(others) for seat in range(len(chosen))]

    def cache_copies(
        self, free: list[Joined], training: list[list[Part]]
    ) -> Iterator[tuple[Joined, Endpoint]]:
        """Yield the spares that copy compile caches in this tick, each with its source. A spare may get any
        seat, and pipeline stages compile different graphs, so each copy is from another host."""
        tick = self._fleet.tick
        spares = (node for node in free if node.home is None and node.report.caches) if training else ()
        due = heapq.nsmallest(COPIES_A_TICK, spares, key=lambda node: node.copy_tick)
        for turn, spare in enumerate(node for node in due if node.copy_tick <= tick):
            parts = training[(tick + turn) % len(training)]
            source = self._fleet.nodes.get(parts[int(spare.copies * GOLDEN % 1 * len(parts))].node)
            if source is not None and source.report.caches is not None:
                yield spare, source.report.caches
            spare.copy_tick = tick + min(1 << min(spare.copies, 8), COPY_TICKS)
            spare.copies += 1


@functools.lru_cache(maxsize=1 << 16)
def gpus_of(node: str, count: int) -> tuple[str, ...]:
    """Return the names of a node's GPUs. They change when the node's agent is restarted, so GPUs that were
    recorded as lost then count as repaired."""
    return tuple(f"{node.replace('/', '-')}-gpu{index}" for index in range(count))


@functools.lru_cache(maxsize=1 << 16)
def _natural(place: Place, node: str) -> list[str]:
    """Return a key that orders nodes by place and name, with gpu-9 before gpu-10."""
    return [re.sub(r"\d+", lambda digits: digits[0].zfill(12), name) for name in (*place, node)]
