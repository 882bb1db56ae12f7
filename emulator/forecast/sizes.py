"""Computes how large a job's parts are on one GPU, and how long the network needs for them.

What the runtime adds to the model's own memory comes from ``ftruntime/rank_memory.py``.
"""

import math
from collections import Counter
from typing import NamedTuple

from emulator.gpu.timing.ring import bucket_seconds
from emulator.virtual.cluster.network import Topology
from emulator.virtual.devices.hardware import ComputeConfig, NetworkConfig
from ftruntime import rank_memory
from ftruntime.protocol.config import CatchUp, Ftar
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.proximity import ring_order

from .job import GIB, PlannedJob, changed

HELD_ONCE = 0.55  # With more parts for each rank, uneven shards explain the rest, and no second copy.
WEIGHT_BYTES = 4
OPTIMIZER_BYTES = {"adamw": 12, "sgd": 8}  # A float32 weight takes 4 bytes, and so does each moment.
# GB a second for each GPU of the job, from 523 checkpoints on 504 B200s (arXiv 2605.09370).
WRITE_GBYTES = 40 / 504
READ_GBYTES = 150 / 504
BEST_GBYTES = 2000.0  # for the whole job
BACKWARD = 2 / 3  # The backward pass takes this share of a step, as in the emulator.


class Sizes(NamedTuple):
    """Holds one GPU's memory needs in bytes. ``state`` is the weights and the optimizer state, which a
    returning replica fetches."""

    state: int
    gradients: int
    activations: int
    slots: int


def state_bytes_per_parameter(job: PlannedJob) -> float:
    return job.model.state_bytes or OPTIMIZER_BYTES[job.model.optimizer]


def _parts(job: PlannedJob) -> tuple[float, float]:
    """Return into how many parts a replica divides the state, and the gradients of all parameters.

    In a replica of another size than was seen, a model that was held once is sharded over all ranks. One of
    which there were several copies, as without FSDP, is sharded no further.
    """
    ranks, seen = job.ranks_per_replica, job.seen.sharding
    if seen is None:
        return ranks, ranks
    is_held_once = seen.state_parts > max(1, HELD_ONCE * seen.ranks)
    factor = ranks / seen.ranks if is_held_once else min(1, ranks / seen.state_parts)
    return max(1, factor * seen.state_parts), max(1, factor * seen.gradient_parts)


def sizes(job: PlannedJob) -> Sizes:
    """Return the memory needs of a replica's fullest GPU."""
    state_parts, gradient_parts = _parts(job)
    gradients = math.ceil(job.model.parameters / gradient_parts * rank_memory.GRADIENT_VALUE_BYTES)
    return Sizes(
        state=math.ceil(job.model.parameters / state_parts * state_bytes_per_parameter(job)),
        gradients=gradients,
        activations=int(job.model.activations_gib * GIB),
        slots=rank_memory.slot_bytes(job.runtime.slots, chunk_bytes(job, gradients)),
    )


def chunk_bytes(job: PlannedJob, gradient_bytes: int) -> int:
    """Return the size of a chunk. Unless it is given, a Trainer takes smaller ones for small gradients."""
    largest = job.runtime.chunk_mib << 20
    if "runtime.chunk_mib" in job.sources:
        return largest
    return min(largest, rank_memory.most_chunk_bytes(gradient_bytes, job.runtime.slots))


def gpu_bytes(job: PlannedJob) -> int:
    """Return the peak memory of a GPU. Only that from a dry run includes the CUDA context and NCCL."""
    s = sizes(job)
    if job.shrinks:  # a shrunk replica joins with its reduced gradients beside its activations
        step = s.slots + s.activations + 2 * s.gradients
    else:
        has_sums = job.layout.replicas > 1  # or else its gradients are their own sums
        step = (s.slots if has_sums else 0) + rank_memory.step_bytes(s.gradients, s.activations, has_sums)
    return s.state + step + (job.seen.gpu_bytes or 0)


def host_bytes(job: PlannedJob) -> int:
    """Return a host's peak memory in bytes. A training rank holds copies of its state. A recovering one
    holds the state that it fetches, and the reduced gradients of the steps that others train meanwhile."""
    s = sizes(job)
    retained = s.gradients if job.runtime.gradient_retention == "host" else 0
    donor = rank_memory.most_state_copies(job.layout.replicas) * s.state + retained
    behind = min(held_steps(job), most_held_steps(job) + 1) if job.layout.replicas > 1 else 0
    catcher = s.state + behind * s.gradients
    ranks = min(job.cluster.gpus_per_host, job.cluster.gpus)
    return ranks * (max(donor, catcher) + (job.seen.host_bytes or 0))


def usual_host_bytes(job: PlannedJob) -> int:
    """Return a host's memory as a dry run counts it, with one save and one recovery at a time."""
    copies_bytes = min(job.layout.replicas, 2) * sizes(job).state
    return ranks_on_host(job) * (copies_bytes + (job.seen.host_bytes or 0))


def ranks_on_host(job: PlannedJob) -> int:
    return min(job.cluster.gpus_per_host, job.ranks_per_replica)


def checkpoint_bytes(job: PlannedJob) -> int:
    """Return the size of a checkpoint, which is the model's state once."""
    return math.ceil(job.model.parameters * state_bytes_per_parameter(job))


def write_gbytes(job: PlannedJob) -> float:
    return job.checkpoints.storage_gbytes or WRITE_GBYTES * job.cluster.gpus


def storage_seconds(job: PlannedJob) -> float:
    """Return how long the storage needs to write a checkpoint."""
    return checkpoint_bytes(job) / (write_gbytes(job) * 1e9)


def read_seconds(job: PlannedJob) -> float:
    """Return how long a replica reads a checkpoint. Ranks with the same state each read it."""
    read_bytes = sizes(job).state * job.ranks_per_replica
    return read_bytes / ((job.checkpoints.storage_gbytes or READ_GBYTES * job.cluster.gpus) * 1e9)


def initial_weights_seconds(job: PlannedJob) -> float:
    """Return how long a restart reads the run's initial weights, on which its warm-up runs. Only a seeded job
    in its first run is spared that, and every new pod or size begins another run."""
    return read_seconds(job) * WEIGHT_BYTES / OPTIMIZER_BYTES[job.model.optimizer]


def with_best_storage(job: PlannedJob) -> PlannedJob:
    """Return ``job`` with very fast storage, unless it names its own. A check that fails only with the
    assumed storage gives a warning, and no NO-GO."""
    return changed(job, "checkpoints.storage_gbytes", job.checkpoints.storage_gbytes or BEST_GBYTES)


def traffic_bytes(job: PlannedJob) -> int:
    """Return the size of one GPU's gradients on the network between replicas."""
    return rank_memory.wire_bytes(sizes(job).gradients, job.runtime.wire_dtype)


def fetch_seconds(job: PlannedJob) -> float:
    """Return how long the GPUs of one host need to fetch their states. The time has three parts: the copy to
    the donor's host memory, the transfer over the link that these GPUs share, and the copy to the device."""
    state = sizes(job).state
    shared = ranks_on_host(job)
    return 2 * state / ComputeConfig().copy_bps + shared * state / (job.cluster.host_gbps * 1e9 / 8)


def tap_seconds(job: PlannedJob) -> float:
    """Return how long one step's gradient sums take to reach a returning replica's host; 0 without a tap."""
    if job.runtime.catch_up != "tap":
        return 0.0
    return ranks_on_host(job) * sizes(job).gradients / (job.cluster.host_gbps * 1e9 / 8)


def held_steps(job: PlannedJob) -> int:
    """Return how many steps' gradients a returning replica must buffer while it fetches the state."""
    return math.ceil(fetch_seconds(job) / job.model.step_seconds) + 1


def most_held_steps(job: PlannedJob) -> int:
    """Return how many steps a returning replica may fall behind within its bounds in steps and in bytes."""
    if job.layout.replicas == 1:  # it holds no other replica's gradients
        return job.runtime.window
    s = sizes(job)
    share = int(job.cluster.host_memory_gib * GIB) // ranks_on_host(job)
    given = math.ceil((job.runtime.held_gib or 0) * GIB)
    held_bytes = given or rank_memory.default_held_bytes(share, s.state, s.gradients)
    return max(0, CatchUp(window=job.runtime.window, held_bytes=held_bytes).held_steps(s.gradients))


def ftar_seconds(job: PlannedJob) -> float:
    """Return how long the all-reduce of a step's gradients takes, if all links are like the slowest."""
    replicas = job.layout.replicas
    if replicas == 1:
        return 0.0
    network = network_of(job)
    topology = Topology(replicas, job.ranks_per_replica, network)
    tier = max(topology.tier((r, 0), ((r + 1) % replicas, 0)) for r in range(replicas))
    nic_s = link_bytes(job) * 8e-9 / network.nic_gbps * network.oversubscription ** max(0, tier - 1)
    gradients, buckets, slots = sizes(job).gradients, job.model.buckets, job.runtime.slots
    uplink_s = uplink_bytes(job) * 8e-9 / job.cluster.uplink_gbps if job.cluster.uplink_gbps else 0.0
    # A link's time for a byte of float32 gradient, however few bytes travel for it.
    byte_s = max(nic_s, uplink_s) / (2 * (replicas - 1) / replicas * gradients)
    latency_s = network.latency_s * network.latency_factors[tier]
    ftar = Ftar(chunk_bytes=chunk_bytes(job, gradients), slots=slots)
    return buckets * bucket_seconds(gradients / buckets, replicas, byte_s, latency_s, ftar)


def hidden_seconds(all_reduce_s: float, step_s: float, microbatches: int, buckets: int) -> float:
    """Return how much of an all-reduce overlaps with computation. Only the last microbatch's backward pass
    hides any of it, from the first bucket on, and never the last bucket's."""
    return min(all_reduce_s, BACKWARD * step_s / microbatches) * (1 - 1 / buckets)


def exposed_seconds(job: PlannedJob) -> float:
    """Return how long a step waits for the all-reduce between replicas."""
    whole_s = ftar_seconds(job)
    return whole_s - hidden_seconds(
        whole_s, job.model.step_seconds, job.runtime.microbatches, job.model.buckets
    )


def link_bytes(job: PlannedJob) -> float:
    """Return how much one GPU sends to its neighbour in the ring in a step."""
    replicas = job.layout.replicas
    return 2 * (replicas - 1) / replicas * traffic_bytes(job)


def crossings(job: PlannedJob) -> Counter[int]:
    """Count for each building the links on which the planned ring of all replicas leaves it."""
    topology = Topology(job.layout.replicas, job.ranks_per_replica, network_of(job))
    places = {MemberId(replica, 1): topology.place(replica) for replica in range(job.layout.replicas)}
    return topology.exits(ring_order(list(places), (), places))


def uplink_bytes(job: PlannedJob) -> float:
    """Return how much the rings of all positions send out of the busiest building in a step."""
    return max(crossings(job).values(), default=0) * job.ranks_per_replica * link_bytes(job)


def network_of(job: PlannedJob) -> NetworkConfig:
    """Describe the job's network as the emulator does."""
    cluster = job.cluster
    return NetworkConfig(
        buildings=min(job.buildings, job.layout.replicas),
        ranks_per_host=cluster.gpus_per_host,
        hosts_per_rack=cluster.hosts_per_rack,
        racks_per_zone=cluster.racks_per_zone,
        nic_gbps=cluster.nic_gbps,
        oversubscription=cluster.oversubscription,
        uplink_gbps=cluster.uplink_gbps or math.inf,
    )
