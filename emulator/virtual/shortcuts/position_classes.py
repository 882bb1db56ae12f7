"""Groups the positions in a replica's tree into classes that behave alike, and picks one of each to run.

Positions are coloured by everything that makes them differ: their links, their upcoming faults and their
state. A *class* is a set of positions of one colour whose parents share a class, and which have equally many
children in each class. This is colour refinement, which on a tree needs only one pass up and one down. All
positions of a class send and receive the same messages, so one is run and counted for all.
"""

from collections.abc import Hashable, Iterable, Sequence
from functools import cached_property
from typing import NamedTuple

from ftruntime.protocol.ids import Position
from ftruntime.protocol.tree import children, parent

from ..cluster.network import Topology


class Route(NamedTuple):
    """A message's route when only representative positions are run. Position ``hearer`` receives it as if
    from ``speaker``, and it counts as ``times`` messages of the full job."""

    speaker: Position
    hearer: Position
    times: int


def classes(colours: Sequence[int], fan_out: int) -> list[int]:
    """Split positions of equal ``colours`` into the fewest classes whose members exchange the same messages,
    and return each position's class.

    The upward pass labels a position by its colour and its children's labels, so equal labels mean equal
    subtrees. The downward pass derives its class from that label and its parent's class.
    """
    ranks = len(colours)
    names: dict[object, int] = {}
    below = [0] * ranks
    for position in range(ranks - 1, -1, -1):
        kids = children(position, ranks, fan_out)
        key = (colours[position], tuple(sorted(below[kids.start : kids.stop])))
        below[position] = names.setdefault(key, len(names))
    found: dict[object, int] = {}
    result = [0] * ranks
    for position in range(ranks):
        above = parent(position, fan_out)
        pair = (below[position], -1 if above is None else result[above])
        result[position] = found.setdefault(pair, len(found))
    return result


def link_colours(topology: Topology, fan_out: int) -> list[int]:
    """Return a label for each position. Labels are equal if the links to the parent and within the ring cross
    the same network tiers (rack, zone, ...). Position 0, the leader, has a unique label."""
    firsts = topology.first_building  # other buildings are laid out alike
    names: dict[object, int] = {}
    colours = []
    for position in range(topology.ranks):
        above = parent(position, fan_out)
        up = None if above is None else tuple(topology.tier((r, position), (r, above)) for r in firsts)
        colours.append(names.setdefault((up, topology.across(position)), len(names)))
    return colours


def combined(ranks: int, *shades: Sequence[Hashable] | dict[Position, Hashable]) -> list[int]:
    """Merge several labellings of the positions. Two positions share a label only if they do in every one."""
    names: dict[object, int] = {}
    found = []
    for position in range(ranks):
        key = tuple(s.get(position) if isinstance(s, dict) else s[position] for s in shades)
        found.append(names.setdefault(key, len(names)))
    return found


class Seating:
    """Maps each class of identically behaving positions to the one representative that the emulator runs.

    positions:  those that are run, in ascending order
    stands_in:  the representative of each position
    counts:     the class size of each representative
    """

    def __init__(self, of_class: Sequence[int], fan_out: int, preferred: Iterable[Position] = ()) -> None:
        """Choose a representative for each class in ``of_class``, if possible a ``preferred`` one."""
        first: dict[int, Position] = {}
        for position in (*sorted(preferred), *range(len(of_class))):
            first.setdefault(of_class[position], position)
        self.ranks, self.fan_out = len(of_class), fan_out
        self.stands_in = [first[name] for name in of_class]
        self.positions: tuple[Position, ...] = tuple(sorted(first.values()))
        self.counts = dict.fromkeys(self.positions, 0)
        for position in self.stands_in:
            self.counts[position] += 1

    @cached_property
    def sizes(self) -> list[int]:
        """How many positions each emulated position represents, in the order of ``positions``."""
        return [self.counts[position] for position in self.positions]

    def alone(self, position: Position) -> bool:
        """Whether ``position`` is run, and represents no other position."""
        return self.counts[self.stands_in[position]] == 1

    def family(self, position: Position) -> tuple[Position, ...]:
        """Return one child of ``position`` for each class of equivalent children. Only these get messages."""
        first: dict[Position, Position] = {}
        for child in self._children(position):
            first.setdefault(self.stands_in[child], child)
        return tuple(sorted(first.values()))

    def route(self, source: Position, target: Position) -> Route:
        """Return the route of a message from the representative ``source`` to its parent or a child."""
        hearer = self.stands_in[target]
        if target == parent(source, self.fan_out):
            return Route(next(x for x in self._children(hearer) if self.stands_in[x] == source), hearer, 1)
        above = parent(hearer, self.fan_out)
        assert above is not None
        return Route(above, hearer, sum(self.stands_in[x] == hearer for x in self._children(source)))

    def _children(self, position: Position) -> range:
        return children(position, self.ranks, self.fan_out)
