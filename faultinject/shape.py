"""Describes the shape of a job: the replicas, ranks, hosts, racks and buildings that a fault can hit."""

from typing import TypeAlias

import msgspec

from ftruntime.launch.rules.placement import lay_out
from ftruntime.protocol.sizes import refusal_of_size

from .errors import ScheduleError, shown

Rank: TypeAlias = tuple[int, int]  # (replica, position in it)
Host: TypeAlias = tuple[int, int]  # (replica, number of the host in it)
Rack: TypeAlias = tuple[int, int]  # (replica, number of the rack in it)

RANKS_PER_HOST = 8
HOSTS_PER_RACK = 2
RANKS_PER_RACK = RANKS_PER_HOST * HOSTS_PER_RACK
BUILDINGS = 12  # that replicas lie in, each whole in one of them, if the job has so many


class JobShape(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Lays out ``replicas`` replicas of ``ranks_per_replica`` ranks, 8 to a host and two hosts to a rack, in
    position order. Replicas are assigned to the ``buildings`` round-robin, as by the launcher.

    The job trains only with at least ``min_replicas`` replicas, so a recoverable schedule may take out only
    the rest. Raises ScheduleError for sizes that no job has.
    """

    replicas: int
    ranks_per_replica: int
    min_replicas: int = 1
    buildings: int = BUILDINGS

    def __post_init__(self) -> None:
        for name in self.__struct_fields__:
            value = getattr(self, name)
            if type(value) is not int or value < 1:  # True is no number of replicas
                raise ScheduleError(f"{name}: {shown(value)} does not fit; write an integer, 1 or more")
        if refusal := refusal_of_size(self.replicas, self.ranks_per_replica):
            raise ScheduleError(refusal)
        if self.min_replicas > self.replicas:
            raise ScheduleError(
                f"min_replicas: {self.min_replicas} is more than the job's replicas, {self.replicas}; "
                f"write 1 to {self.replicas}"
            )

    @property
    def ranks(self) -> int:
        """Number of ranks in the whole job."""
        return self.replicas * self.ranks_per_replica

    @property
    def hosts_per_replica(self) -> int:
        """Number of hosts in a replica; the last one may be partly filled."""
        return -(-self.ranks_per_replica // RANKS_PER_HOST)

    @property
    def racks_per_replica(self) -> int:
        """Number of racks in a replica; the last one may be partly filled."""
        return -(-self.ranks_per_replica // RANKS_PER_RACK)

    @property
    def buildings_used(self) -> int:
        """Number of buildings that have a replica in them."""
        return min(self.buildings, self.replicas)

    def building_of(self, replica: int) -> int:
        """The building in which a replica lies."""
        return lay_out(self.replicas, self.buildings)[replica]

    def replicas_of_building(self, building: int) -> tuple[int, ...]:
        """The replicas that lie in a building."""
        return tuple(r for r, own in enumerate(lay_out(self.replicas, self.buildings)) if own == building)

    def rank_at(self, index: int) -> Rank:
        """The rank with this index when all ranks of the job are counted, replica by replica."""
        return divmod(index, self.ranks_per_replica)


def host_of(rank: Rank) -> Host:
    """The host on which a rank sits."""
    return rank[0], rank[1] // RANKS_PER_HOST
