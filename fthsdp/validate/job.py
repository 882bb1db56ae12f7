"""The sections of a job file. Their docstrings generate docs/job-file.md (``keys.py``).

Every key has its unit in its name. Defaults are the published ones where there are any (FT-HSDP, arXiv
2602.00277), so a short file is enough. ``job_file.py`` reads it, and names the line of whatever is wrong.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from faultinject import JobShape
from faultinject.recorded import Event, Found

GIB = 1 << 30
GPUS_PER_HOST = 8


class Section(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Base of the sections: a key that does not exist is refused."""


class Cluster(Section, frozen=True, kw_only=True):
    """The machines. Hosts have 8 GPUs.

    gpus:                      of the whole cluster that the job may use
    buildings:                 that replicas lie in, each whole in one of them
    hosts_per_rack:            hosts that share a switch
    racks_per_zone:            racks whose switches are joined by a layer of their own
    oversubscription:          of the layer that joins zones, and again of the one that joins buildings
    hbm_gib:                   memory of a GPU
    host_memory_gib:           memory of a host
    nic_gbps:                  network of a GPU, for gradients
    host_gbps:                 network of a host, for states that are fetched
    store_writes_per_second:   that the consensus store takes, one after the other
    """

    gpus: int
    buildings: int = 12
    hosts_per_rack: int = 2
    racks_per_zone: int = 192
    oversubscription: float = 2.8
    hbm_gib: float = 80.0
    host_memory_gib: float = 2048.0
    nic_gbps: float = 400.0
    host_gbps: float = 100.0
    store_writes_per_second: float = 1000.0


class Model(Section, frozen=True, kw_only=True):
    """What is trained.

    parameters:       of the whole model
    precision:        of parameters and of the gradients that replicas exchange
    optimizer:        what it keeps for each parameter: adamw 12 bytes (master copy, two moments), sgd 8
    activations_gib:  of a GPU, beside its shards, while it computes: activations, gathered layers
    step_seconds:     an undisturbed step, measured or wanted
    buckets:          gradient buckets of a GPU, which are exchanged while the backward pass goes on
    """

    parameters: float
    precision: Literal["bf16", "fp32"] = "bf16"
    optimizer: Literal["adamw", "sgd"] = "adamw"
    activations_gib: float = 24.0
    step_seconds: float = 20.0
    buckets: int = 32


class Layout(Section, frozen=True, kw_only=True):
    """How the GPUs are divided.

    replicas:           FSDP groups, the unit of failure
    ranks_per_replica:  GPUs of each; left out: all GPUs, divided by replicas
    min_replicas:       fewer do not train; left out: half of the replicas
    spare_hosts:        that stand by for hosts which break; left out: there is always one
    """

    replicas: int
    ranks_per_replica: int | None = None
    min_replicas: int | None = None
    spare_hosts: int | None = None


class Runtime(Section, frozen=True, kw_only=True):
    """Settings of the runtime (docs/operate.md).

    catch_up:            how a replica comes back: it learns the gradients of the others, or gives none itself
    gradient_retention:  where gradients wait for a second try of a step
    batch:               while a replica is away, steps are smaller (elastic) or take longer (constant)
    microbatches:        forward passes of a replica in a step; a constant batch is shared out in these
    on_gpu_loss:         without a spare host
    checkpoint_every:    steps between checkpoints of the runtime; 0: none
    chunk_mib:           pieces in which gradients travel
    slots:               pieces under way between two neighbours
    window:              steps that a replica on its way back may hold
    timeouts:            seconds, by name: `{chunk: 15}`
    """

    catch_up: Literal["tap", "zeros"] = "tap"
    gradient_retention: Literal["device", "host", "none"] = "device"
    batch: Literal["elastic", "constant"] = "elastic"
    microbatches: int = 8
    on_gpu_loss: Literal["restart", "shrink"] = "restart"
    checkpoint_every: int = 100
    chunk_mib: int = 8
    slots: int = 8
    window: int = 64
    timeouts: dict[str, float] = {}


class Failures(Section, frozen=True, kw_only=True):
    """What goes wrong: drawn from the published table of causes, or as it was recorded.

    mtbf_minutes:     between failures of the whole job; left out: the published figure for its size
    restart_seconds:  from a replica's death until it can train again; left out: published for the job's size
    repair_hours:     until a broken host stands by again
    trace:            file of failures that happened, beside the job file
    trace_gpus:       GPUs of the cluster that the trace is of; left out: as many as the job has
    trace_times:      unit or order of the trace's times, where they could mean two things
    weibull_shape:    of the times between failures: below 1 they come in bursts
    bursts:           share of interruptions at which power fails, for a whole rack or building
    offenders:        hosts that fail again and again
    offender_share:   share of interruptions that hits one of them
    per_component:    every GPU, host and link fails by itself
    """

    mtbf_minutes: float | None = None
    restart_seconds: float | None = None
    repair_hours: float = 24.0
    trace: str = ""
    trace_gpus: int | None = None
    trace_times: Literal[
        "", "seconds", "milliseconds", "microseconds", "nanoseconds", "minutes", "hours", "days", "day first",
        "month first",
    ] = ""  # fmt: skip
    weibull_shape: float | None = None
    bursts: float = 0.0
    offenders: int = 0
    offender_share: float = 0.5
    per_component: bool = False


class Checkpoints(Section, frozen=True, kw_only=True):
    """How a synchronous job would save its state, for the comparison with one.

    pause_seconds:    for which training stands still at each; left out: 30, or what the storage needs
    minutes_between:  of training; left out: the best for the failures, by Daly's formula
    storage_gbytes:   that the storage takes in a second
    """

    pause_seconds: float | None = None
    minutes_between: float | None = None
    storage_gbytes: float = 2000.0


class Planned(Section, frozen=True, kw_only=True):
    """What the report works out for planners.

    days:               of undisturbed training that the job needs
    gpu_hour_price:     in any currency; left out: the report tells no cost
    maintenance_hours:  in a month, for which each host is taken out
    """

    days: float = 30.0
    gpu_hour_price: float | None = None
    maintenance_hours: float = 0.0


class Shrink(Section, frozen=True, kw_only=True):
    """How replicas shrink.

    by:               what is left out
    domain_gpus:      of a tensor-parallel group
    reshard_seconds:  to shrink or grow; left out: a restart
    extra_power:      share that a dead GPU's neighbours may draw on top, by `gpu`
    """

    by: Literal["domain", "gpu"] = "domain"
    domain_gpus: int = 8
    reshard_seconds: float | None = None
    extra_power: float = 0.3


class Accept(Section, frozen=True, kw_only=True):
    """What the answer must be for a go.

    effective_training_time:  share of the time, at least, with 95 % confidence
    longest_stall_seconds:    that all replicas may lose at once
    memory_share:             of a GPU's and of a host's memory that may be used
    lost_steps:               committed steps that may be lost to a rollback
    """

    effective_training_time: float = 0.9
    longest_stall_seconds: float = 180.0
    memory_share: float = 0.95
    lost_steps: int = 0


class Run(Section, frozen=True, kw_only=True):
    """How much is emulated.

    hours:  virtual time of each run
    seeds:  number of runs
    """

    hours: float = 4.0
    seeds: int = 6


class Job(Section, frozen=True, kw_only=True):
    """A job file. ``recorded``: the events of ``failures.trace``; ``read``: statistics from parsing it."""

    name: str = ""
    cluster: Cluster
    model: Model
    layout: Layout
    runtime: Runtime = Runtime()
    failures: Failures = Failures()
    checkpoints: Checkpoints = Checkpoints()
    plan: Planned = Planned()
    shrink: Shrink = Shrink()
    accept: Accept = Accept()
    run: Run = Run()
    recorded: tuple[Event, ...] = ()
    read: Found | None = None

    @property
    def ranks_per_replica(self) -> int:
        return self.layout.ranks_per_replica or self.cluster.gpus // self.layout.replicas

    @property
    def min_replicas(self) -> int:
        return self.layout.min_replicas or max(1, self.layout.replicas // 2)

    @property
    def shrinks(self) -> bool:
        return self.runtime.on_gpu_loss == "shrink"

    @property
    def shape(self) -> JobShape:
        """The whole job, as faults see it."""
        return JobShape(
            replicas=self.layout.replicas,
            ranks_per_replica=self.ranks_per_replica,
            min_replicas=self.min_replicas,
            buildings=self.cluster.buildings,
        )


def changed(job: Job, path: str, value: object) -> Job:
    """``job`` with another value at ``path``, as "layout.replicas". The size of replicas follows from their
    number."""
    section, _, key = path.partition(".")
    values = {key: value}
    if path == "layout.replicas":
        values |= {"ranks_per_replica": None, "min_replicas": None}
    old = getattr(job, section)
    return msgspec.structs.replace(job, **{section: msgspec.structs.replace(old, **values)})
