"""How large a job's parts are on one GPU, and how long the network needs for them: arithmetic on a job file.

What a GPU holds is what the mock GPU takes (``emulator/devices/fingerprint.py``); a test compares the two.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from emulator.cluster.network import Topology
from emulator.devices.hardware import ComputeConfig, NetworkConfig

from .job import GIB, GPUS_PER_HOST, Job

VALUE_BYTES = {"bf16": 2, "fp32": 4}
OPTIMIZER_BYTES = {"adamw": 12, "sgd": 8}  # master copy of 4 bytes, and moments of 4 each
BACKWARD = 2 / 3  # of a step, as the emulator's mock GPU has it
FROZEN = 2  # states that a donor keeps on its host at once: those of two catchers that began apart


class Sizes(NamedTuple):
    """Bytes on one GPU. ``gradients``: of its shard; ``slots``: FTAR's buffers, both ways."""

    parameters: int
    optimizer: int
    gradients: int
    activations: int
    slots: int

    @property
    def state(self) -> int:
        """The bytes that a returning replica fetches for each GPU."""
        return self.parameters + self.optimizer


def sizes(job: Job) -> Sizes:
    """The shards of one GPU: its replica holds the whole model once."""
    share, value = job.model.parameters / job.ranks_per_replica, VALUE_BYTES[job.model.precision]
    return Sizes(
        parameters=math.ceil(share * value),
        optimizer=math.ceil(share * OPTIMIZER_BYTES[job.model.optimizer]),
        gradients=math.ceil(share * value),
        activations=int(job.model.activations_gib * GIB),
        slots=2 * job.runtime.slots * (job.runtime.chunk_mib << 20),
    )


def contributor_bytes(s: Sizes) -> int:
    """The most that a GPU in training holds: its own gradients, the sums of this round, and those of the
    last one, which a learner may still ask for."""
    return s.state + s.slots + s.activations + 3 * s.gradients


def catcher_bytes(s: Sizes, held: int) -> int:
    """Peak memory of a GPU during catch-up: it holds the sums of ``held`` rounds while it warms up."""
    return s.state + s.slots + s.activations + held * s.gradients


def host_bytes(job: Job) -> int:
    """The most that the 8 GPUs of a host keep in its memory: frozen states, and gradients where they wait
    there."""
    s = sizes(job)
    retained = s.gradients if job.runtime.gradient_retention == "host" else 0
    return min(GPUS_PER_HOST, job.cluster.gpus) * (FROZEN * s.state + retained)


def fetch_seconds(job: Job) -> float:
    """From the request of a state until all GPUs of a host have theirs: a copy to the donor's host, then
    the link that the GPUs of a host share, then a copy to the device."""
    state, compute = sizes(job).state, ComputeConfig()
    shared = min(GPUS_PER_HOST, job.ranks_per_replica)
    return 2 * state / compute.copy_bps + shared * state / (job.cluster.host_gbps * 1e9 / 8)


def held_steps(job: Job) -> int:
    """Steps that the others train while one fetches, and that it must hold."""
    return math.ceil(fetch_seconds(job) / job.model.step_seconds) + 1


def ftar_seconds(job: Job) -> float:
    """Network time of a step's gradients in the ring over all replicas, at its slowest link."""
    replicas = job.layout.replicas
    if replicas == 1:
        return 0.0
    network = network_of(job)
    topology = Topology(replicas, job.ranks_per_replica, network)
    tier = max(topology.tier((r, 0), ((r + 1) % replicas, 0)) for r in range(replicas))
    byte = 8e-9 / network.nic_gbps * network.oversubscription ** max(0, tier - 1)
    hops = 2 * (replicas - 1)
    latency = network.latency_s * network.latency_factors[tier]
    return hops * (sizes(job).gradients / replicas * byte + latency)


def network_of(job: Job) -> NetworkConfig:
    """The job's network as the emulator describes one."""
    cluster = job.cluster
    return NetworkConfig(
        buildings=min(cluster.buildings, job.layout.replicas),
        hosts_per_rack=cluster.hosts_per_rack,
        racks_per_zone=cluster.racks_per_zone,
        nic_gbps=cluster.nic_gbps,
        oversubscription=cluster.oversubscription,
    )
