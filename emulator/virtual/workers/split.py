"""Assigns the positions of a job's ranks to the emulator's worker processes.

A worker has the same positions of all replicas, so that rings, taps and fetches stay inside it; only messages
in a replica's tree cross between workers. Whole subtrees go to one worker, so that few edges of the tree are
cut; position 0, with the leaders, is worker 0's.
"""

import math
from collections.abc import Iterator
from typing import NamedTuple

from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ids import Position
from ftruntime.protocol.tree import children, parent

from ..cluster.network import ROUNDED, Network


class Split(NamedTuple):
    """The assignment of positions to workers.

    owners:     the worker of each position
    positions:  the positions of each worker, in ascending order
    torn:       the positions that have a child in another worker
    """

    owners: list[int]
    positions: list[tuple[Position, ...]]
    torn: frozenset[Position]

    def distances(self, network: Network, fan_out: int) -> list[float]:
        """For each position, the least seconds until an event there can affect another worker: the shortest
        path along the replica's tree."""
        found = [math.inf] * len(self.owners)
        inner = []  # the edges within a worker, from the root down
        for position in range(1, len(found)):
            above = parent(position, fan_out) or 0
            latency = _latency(network, position, above)
            if self.owners[position] == self.owners[above]:
                inner.append((position, above, latency))
            else:
                found[position], found[above] = min(found[position], latency), min(found[above], latency)
        # A path in a tree goes up, and then down.
        for position, above, latency in reversed(inner):
            found[above] = min(found[above], found[position] + latency)
        for position, above, latency in inner:
            found[position] = min(found[position], found[above] + latency)
        return found


def _latency(network: Network, a: Position, b: Position) -> float:
    """Return the least latency between positions ``a`` and ``b`` in any replica. Buildings are laid out
    alike, so only the first is examined."""
    firsts = network.topology.first_building
    return ROUNDED * min(network.link((replica, a), (replica, b))[0] for replica in firsts)


def split(ranks: int, fan_out: int, workers: int) -> Split:
    """Assign ``ranks`` positions to ``workers``, about equally many to each. Raises ConfigError."""
    if not 1 <= workers <= ranks:
        raise ConfigError(
            f"workers is {workers}: it must be 1 to {ranks}, for each runs some of the {ranks} positions"
        )
    owners = [0] * ranks
    if workers > 1:
        for worker, position in _dealt(ranks, fan_out, workers):
            for below in _subtree(position, ranks, fan_out):
                owners[below] = worker
    above = [parent(position, fan_out) or 0 for position in range(ranks)]
    torn = frozenset(
        above[position] for position in range(ranks) if owners[position] != owners[above[position]]
    )
    return Split(owners, [tuple(p for p in range(ranks) if owners[p] == w) for w in range(workers)], torn)


def _dealt(ranks: int, fan_out: int, workers: int) -> Iterator[tuple[int, Position]]:
    """Split a replica's tree of ranks into subtrees, and yield (assigned worker, root position) for each.
    Worker 0 keeps all positions above these roots.

    Each worker gets consecutive roots, because positions with close numbers are close in the network.
    """
    tops = list(children(0, ranks, fan_out))
    while len(tops) < workers - 1:  # a narrow tree: its next level
        tops = [below for top in tops for below in children(top, ranks, fan_out)] or list(range(1, ranks))
    sizes = [sum(1 for _ in _subtree(top, ranks, fan_out)) for top in tops]
    before, worker = ranks - sum(sizes), 0
    for left, (top, size) in zip(range(len(tops) - 1, -1, -1), zip(tops, sizes, strict=True), strict=True):
        wanted = min((before + size // 2) * workers // ranks, worker + 1, workers - 1)
        worker = max(wanted, worker, workers - 1 - left)  # each gets some
        yield worker, top
        before += size


def _subtree(top: Position, ranks: int, fan_out: int) -> Iterator[Position]:
    level = range(top, top + 1)
    while level:
        yield from level
        last = children(level[-1], ranks, fan_out)
        level = range(children(level[0], ranks, fan_out).start, last.stop)
