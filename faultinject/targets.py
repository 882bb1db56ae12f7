"""Resolves the target of a fault of any kind to ranks and replicas; see ``Fault.target()``."""

from collections.abc import Mapping
from itertools import product
from typing import Any, NamedTuple

from .shape import RANKS_PER_HOST, RANKS_PER_RACK, JobShape, Rank

# Fields that name a target: a fault has one of them, or none if it hits the consensus store.
NAMES = ("rank", "host", "rack", "link", "replica", "building", "groups", "position")
BLOCKS = {"host": RANKS_PER_HOST, "rack": RANKS_PER_RACK}
IN_ONE_REPLICA = ("rank", *BLOCKS)


class Target(NamedTuple):
    """Says what a fault hits, as the ``name`` and ``value`` of its target field, such as "replica" and 2. A
    target without a name stands for the consensus store."""

    name: str
    value: Any

    @classmethod
    def of(cls, fields: Mapping[str, Any]) -> Target:
        """Return the target of a fault that is given by its fields, as in a schedule or an event log."""
        found = (cls(name, fields[name]) for name in NAMES if fields.get(name) is not None)
        return next(found, cls("", None))

    @property
    def replica(self) -> int | None:
        """The replica that the fault hits. For a link, it is the replica of the link's first rank. It is None
        for the store, a building, or the network between replicas."""
        if self.name in IN_ONE_REPLICA:
            return int(self.value[0])
        if self.name == "link":
            return int(self.value[0][0])
        return int(self.value) if self.name == "replica" else None

    def ranks(self, shape: JobShape) -> tuple[Rank, ...]:
        """Return the ranks that the fault hits. The result is empty if its target is the store, a position,
        or the groups of a network partition."""
        if self.name == "rank":
            return (self.value,)
        if self.name == "link":
            return (self.value[0], self.value[1])
        if self.name in BLOCKS:
            replica, first = self.value[0], self.value[1] * BLOCKS[self.name]
            positions = range(first, min(first + BLOCKS[self.name], shape.ranks_per_replica))
            return tuple((replica, position) for position in positions)
        return tuple(product(self._whole(shape), range(shape.ranks_per_replica)))

    def replicas(self, shape: JobShape) -> frozenset[int]:
        """Return the replicas in which at least one rank is hit."""
        return frozenset(self._whole(shape) or (replica for replica, _ in self.ranks(shape)))

    def positions(self, shape: JobShape) -> frozenset[int]:
        """Return the positions within a replica that are hit, or none if the fault hits whole replicas."""
        if self.name == "position":
            return frozenset({self.value})
        if self.name in (*IN_ONE_REPLICA, "link"):
            return frozenset(position for _, position in self.ranks(shape))
        return frozenset()

    def _whole(self, shape: JobShape) -> tuple[int, ...]:
        """Return the replicas in which all ranks are hit, because the target is a replica or a building."""
        if self.name == "building":
            return shape.replicas_of_building(self.value)
        return (self.value,) if self.name == "replica" else ()
