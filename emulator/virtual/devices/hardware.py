"""Settings of the emulated hardware: sizes and speeds of network, devices and hosts."""

import math

import msgspec

from ftruntime.protocol.config import Ftar
from ftruntime.protocol.errors import ConfigError


class NetworkConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Shape and speed of the network. ``replicas`` and ``ranks_per_replica`` come from the job.

    hosts_per_rack, racks_per_zone:  with 8 ranks per host, the defaults give 3,072 ranks per zone
    latency_s:         the latency between two ranks in one rack
    latency_factors:   multiply ``latency_s`` within a rack, a zone, a building and the region
    nic_gbps:          the bandwidth of one rank, in each direction
    oversubscription:  divides the bandwidth between zones, and again between buildings
    uplink_gbps:       the link from a building to the others, in each direction; all its ranks share it
    reset_after_s:     how long a connection retries before it is reset (link_faults.py)
    """

    buildings: int = 12
    ranks_per_host: int = 8
    hosts_per_rack: int = 2
    racks_per_zone: int = 192
    latency_s: float = 2e-6
    latency_factors: tuple[float, float, float, float] = (1.0, 7.0, 15.0, 30.0)
    nic_gbps: float = 400.0
    oversubscription: float = 2.8
    reset_after_s: float = 15.0
    uplink_gbps: float = math.inf


class ComputeConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Times and speeds of an emulated GPU. The defaults give the published step of about 20 s.

    jitter:        the most by which a step's time varies, as a fraction; drawn from (seed, replica, step)
    first_step_s:  has no effect, but stored settings have it
    reduce_bps:    the speed at which a chunk is reduced and forwarded, or copied
    copy_bps:      the speed of copies between device and host
    """

    forward_s: float = 6.0
    backward_s: float = 12.0
    apply_s: float = 0.2
    jitter: float = 0.02
    first_step_s: float = 120.0
    reduce_bps: float = 200e9
    copy_bps: float = 40e9


class MemoryConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Memory sizes of one rank, in bytes. Each buffer of gradients or sums is as large as all buckets.

    hbm, host:    the capacity of the device, and this rank's share of its host's memory
    params, optimizer, activations:  what each takes on the device; activations only while a step is computed
    """

    hbm: int = 80 << 30
    host: int = 128 << 30
    params: int = 2 << 30
    optimizer: int = 12 << 30
    activations: int = 24 << 30

    def check(self) -> None:
        """Raises ConfigError naming the first invalid value."""
        for name in self.__struct_fields__:
            if getattr(self, name) < 1:
                raise ConfigError(f"memory.{name} is {getattr(self, name)} bytes; it must be at least 1")

    @property
    def state(self) -> int:
        """The bytes of parameters and optimizer state, which is also the size of each host snapshot."""
        return self.params + self.optimizer


def slots_bytes(ftar: Ftar) -> int:
    """Return the bytes of GPU memory that the ring's send and receive slots take."""
    return 2 * ftar.slots * ftar.chunk_bytes
