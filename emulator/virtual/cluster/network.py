"""The network model: the placement of ranks, and the arrival time of each message.

Each replica is placed in one building, as the real launcher would do; its ranks fill hosts, racks and zones
in order of position, after those of earlier replicas of the same building.

Latency depends on whether two ranks share a rack, a zone, a building or only the region (1x, 7x, 15x and 30x,
as published). Bandwidth falls by a factor of 2.8 across zones, and again across buildings. Between replicas a
message occupies the sender's NIC, so one that is sent later arrives later: links are FIFO. Inside a replica
only short control messages travel, on a network of their own: they wait for nothing, and their size does not
matter.

A building has one link to the others (``uplink_gbps``). The rings of all positions cross it at the same time,
so it is divided equally among the ranks of all replicas whose right neighbours lie in another building.

An arrival time depends only on the sender's messages and on the faults, so each worker can compute it for its
own ranks. Faults are modelled in ``link_faults.py``, which costs no time while there are none.
"""

import math
from collections import Counter
from collections.abc import Sequence
from typing import Final

from ftruntime.launch.rules.placement import lay_out
from ftruntime.protocol.congestion import Tier
from ftruntime.protocol.ids import Address, MemberId, Position, Replica
from ftruntime.protocol.proximity import Place

from ..devices.hardware import NetworkConfig
from .link_faults import LinkFailure, LinkFault, LinkFaults

CONTROL_BYTES: Final = 128  # any message that carries no chunk and no range
ROUNDED: Final = 0.999  # factor that keeps a lower bound on latency safe from rounding
HOST: Final = -1  # size of a message about a fetch


class Topology:
    """The placement of ranks. Pure arithmetic on addresses; nothing is stored for each rank.

    first_building:  the replicas in the first building; the other buildings have the same layout
    """

    def __init__(self, replicas: int, ranks_per_replica: int, config: NetworkConfig) -> None:
        self.replicas, self.ranks, self.config = replicas, ranks_per_replica, config
        self._rack = config.ranks_per_host * config.hosts_per_rack
        self._zone = self._rack * config.racks_per_zone
        self._buildings = list(lay_out(replicas, config.buildings))
        self._first_slots: list[int] = []
        filled: dict[int, int] = {}
        for building in self._buildings:
            self._first_slots.append(filled.get(building, 0))
            filled[building] = self._first_slots[-1] + ranks_per_replica
        self.first_building = [replica for replica in range(replicas) if self._buildings[replica] == 0]

    def building(self, replica: Replica) -> int:
        return self._buildings[replica]

    def place(self, replica: Replica) -> Place:
        """Return the replica's place as its launcher would name it. Places sort as the buildings' numbers."""
        return (f"building-{self._buildings[replica]:06d}",)

    def exits(self, ring: Sequence[MemberId]) -> Counter[int]:
        """Count for each building the links on which ``ring`` leaves it. As many links enter it."""
        buildings = [self._buildings[member.replica] for member in ring]
        return Counter(own for index, own in enumerate(buildings) if own != buildings[index - 1])

    def slot(self, address: Address) -> int:
        """Return the number of a rank in its building. Close numbers share a host, rack or zone."""
        replica, position = address
        return self._first_slots[replica] + position

    def tier(self, a: Address, b: Address) -> Tier:
        if self.building(a[0]) != self.building(b[0]):
            return Tier.REGION
        first, second = self.slot(a), self.slot(b)
        if first // self._rack == second // self._rack:
            return Tier.RACK
        return Tier.ZONE if first // self._zone == second // self._zone else Tier.BUILDING

    def across(self, position: Position) -> tuple[Tier, ...]:
        """For each pair of replicas, return the network tier (rack, zone, ...) between their ranks at
        ``position``. Only the first building is looked at, because all have the same layout. Two positions
        with the same tiers have rings with the same links."""
        first = self.first_building
        return tuple([self.tier((a, position), (b, position)) for a in first for b in first if a < b])


class Network:
    """Computes when messages arrive. It keeps one number for each rank: when its NIC is free again.

    faulty:  whether any fault may matter now; if not, messages take the fast path
    doubled: whether the message of the last call of ``arrival`` arrives twice; valid only while ``faulty``
    rings_per_nic: for each replica, the most rings that share one NIC after shrinking. All ranks of the
                   replica are slowed by this factor. A step waits for its slowest ring anyway, and this way
                   identical positions still need to be emulated only once
    """

    def __init__(self, replicas: int, ranks_per_replica: int, config: NetworkConfig) -> None:
        self.topology = Topology(replicas, ranks_per_replica, config)
        self.faulty = self.doubled = False
        self._faults = LinkFaults(config.reset_after_s)
        self.rings_per_nic = [1] * replicas
        self._ranks = ranks_per_replica
        self._free = [0.0] * (replicas * ranks_per_replica)
        self._latency = [config.latency_s * factor for factor in config.latency_factors]
        byte = 8.0 / (config.nic_gbps * 1e9)
        over = config.oversubscription
        self._byte = [byte, byte, byte * over, byte * over * over]
        self._uplink_byte = ranks_per_replica * 8.0 / (config.uplink_gbps * 1e9)  # if one replica uses it
        self._sharers: dict[Address, int] = {}
        # Replicas in different buildings are REGION apart at every position, so one look-up suffices.
        self._far = [
            [self.topology.building(a) != self.topology.building(b) for b in range(replicas)]
            for a in range(replicas)
        ]

    @property
    def lookahead(self) -> float:
        """A lower bound on the seconds that any message between ranks takes."""
        return ROUNDED * self._latency[Tier.RACK]

    def nic(self, address: Address) -> tuple[int, list[float]]:
        """Return (index, times), where ``times[index]`` is when the NIC of ``address`` is next free."""
        return address[0] * self._ranks + address[1], self._free

    def link(self, source: Address, target: Address) -> tuple[float, float]:
        """Return the latency and the seconds for each byte of a link without faults."""
        tier = Tier.REGION if self._far[source[0]][target[0]] else self.topology.tier(source, target)
        byte = self._byte[tier] * self.rings_per_nic[source[0]]
        return self._latency[tier], max(byte, self.uplink_byte_s(source, target))

    def uplink_byte_s(self, source: Address, target: Address) -> float:
        """Return the seconds for each byte in the sender's share of the link between buildings, or 0."""
        if not (self._uplink_byte and self._far[source[0]][target[0]]):
            return 0.0
        return self._uplink_byte * self._sharers.get(source, 1)

    def share_uplink(self, source: Address, right: Replica, ring: Sequence[MemberId]) -> None:
        """Give ``source`` its share of the link between buildings for a round in which it sends to ``right``.
        The busier of the two buildings' links decides."""
        if self._uplink_byte:
            exits, building = self.topology.exits(ring), self.topology.building
            self._sharers[source] = max(1, exits[building(source[0])], exits[building(right)])

    def arrival(self, source: Address, target: Address, size: int, now: float) -> float:
        """Return when ``size`` bytes sent at ``now`` reach ``target``. A sender's ``now`` must never
        decrease.

        Infinity means that the message never arrives; ``failure`` then says when and how the sender learns of
        it. With a ``size`` of HOST, the message uses the hosts' network and does not occupy the NIC.
        """
        if self.faulty:
            self.doubled = False
            if self._faults.may_hit(source, now):
                return self._slow_arrival(source, target, size, now)
        replica, position = source
        if replica == target[0] or size == HOST:
            return now + self.link(source, target)[0]
        if self._far[replica][target[0]] and not self._uplink_byte:
            latency, byte = self._latency[3], self._byte[3] * self.rings_per_nic[replica]
        else:
            latency, byte = self.link(source, target)
        free = self._free
        nic = replica * self._ranks + position
        start = free[nic]
        start = (now if now > start else start) + size * byte
        free[nic] = start
        return start + latency

    def _slow_arrival(self, source: Address, target: Address, size: int, now: float) -> float:
        """Compute ``arrival`` while there are faults. A message that fails does not occupy the NIC."""
        faults = self._faults
        begin = faults.begin(source, target, now)
        if begin == math.inf:
            return math.inf
        factor = faults.bandwidth(source, target, begin)
        latency, byte = self.link(source, target)
        departure = begin
        if source[0] != target[0] and size != HOST:
            nic = source[0] * self._ranks + source[1]
            # A held message waits in its connection, not in the NIC: other links go on meanwhile.
            self._free[nic] = max(now, self._free[nic]) + size * byte / factor
            departure = max(begin + size * byte / factor, self._free[nic])
        self.doubled = source[0] != target[0] and faults.doubles(source, target, begin)
        return faults.in_order(source, target, departure + latency)

    def forget_old(self, now: float) -> None:
        """Discard the link faults if all have ended, so that later messages skip the fault checks."""
        if self.faulty and self._faults.over(now):
            self._faults.clear()
            self.faulty = False

    def touched(self, source: Address, now: float) -> bool:
        """Return whether a link fault may affect a message that ``source`` sends at ``now``."""
        return self.faulty and self._faults.may_hit(source, now)

    def touched_positions(self) -> frozenset[Position] | None:
        """Return the positions whose messages a fault may affect, or None for all."""
        return self._faults.positions() if self.faulty else frozenset()

    # -- faults -----------------------------------------------------------------------------------

    def add(self, fault: LinkFault) -> None:
        """Add ``fault``, which takes effect at its ``start``. It spares messages that are already sent."""
        self._faults.add(fault)
        self.faulty = True

    def failure(self, source: Address, target: Address) -> LinkFailure:
        """Return how the sender learns that the last message on this link has failed."""
        return self._faults.failure(source, target)

    def connected(self, source: Address, target: Address, now: float) -> float:
        """Return when a connection that is requested at ``now`` is up, which is one round trip after the link
        is open in both directions. Return infinity if that takes longer than ``reset_after_s``."""
        trip = 2.0 * self.link(source, target)[0]
        if not self.faulty:
            return now + trip
        ready = self._faults.open_both(source, target, now)
        return ready + trip
