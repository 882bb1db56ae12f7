"""The sections of a job file. Their docstrings generate docs/job-file.md (``docs/job_file_keys.py``).

Every key has its unit in its name. Defaults are the published ones where there are any (FT-HSDP, arXiv
2602.00277), so a short file is enough. ``job_file.py`` reads it, and names the line of whatever is wrong.
"""

import math
from datetime import date
from typing import Literal

import msgspec

from emulator.forecast.cause_names import Effect
from emulator.forecast.records.read import Event, Found
from emulator.forecast.records.rows import Columns, OneOrMore
from faultinject import JobShape
from faultinject.model import Patterns

GIB = 1 << 30
MONTH_HOURS = 24 * 365 / 12
BUILDING_GPUS = 24_576  # eight zones, as in the cluster of Llama 3 (arXiv 2407.21783)


class Section(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Base of the sections: a key that does not exist is refused."""


class Cluster(Section, frozen=True, kw_only=True):
    """This section describes the machines.

    gpus:                      The job may use this many GPUs. Spare hosts come on top.
    gpus_per_host:             A host has this many GPUs, which share its memory and its network link.
    hosts_per_rack:            This many hosts share a switch. A rack of 72 GPUs has 18 hosts of 4.
    racks_per_zone:            A layer of switches joins this many racks.
    buildings:                 The replicas are spread over this many buildings, each replica within one.
                               The default is as few as hold them, at 24,576 GPUs each.
    oversubscription:          Bandwidth falls by this factor between zones, and again between buildings.
    uplink_gbps:               All GPUs of a building share a link of this rate to the other buildings.
    hbm_gib:                   A GPU has this much memory.
    host_memory_gib:           A host has this much memory.
    nic_gbps:                  Each GPU exchanges gradients at this rate.
    host_gbps:                 Each host fetches the state of a recovering replica at this rate.
    store_writes_per_second:   The consensus store accepts this many writes in a row each second.
    """

    gpus: int
    gpus_per_host: int = 8
    hosts_per_rack: int = 2
    racks_per_zone: int = 192
    buildings: int | None = None
    oversubscription: float = 2.8
    uplink_gbps: float | None = None
    hbm_gib: float = 80.0
    host_memory_gib: float = 2048.0
    nic_gbps: float = 400.0
    host_gbps: float = 100.0
    store_writes_per_second: float = 1000.0


class Model(Section, frozen=True, kw_only=True):
    """This section describes what is trained. A dry run's folder can supply most of it.

    parameters:       The model has this many parameters. Unless a folder shows otherwise, all are trained,
                      and sharded evenly over the GPUs of a replica.
    precision:        The model computes in this type. Shards and summed gradients are float32 either way.
    optimizer:        Weights and optimizer take 12 bytes a parameter with `adamw`, and 8 with `sgd`.
    state_bytes:      Weights and optimizer take this many bytes a parameter, whatever `optimizer` says.
    activations_gib:  Activations and gathered layers take this much of a GPU's memory.
    step_seconds:     A step without faults takes this long.
    buckets:          A GPU exchanges its gradients in this many buckets, during the backward pass.
    """

    parameters: float
    precision: Literal["bf16", "fp32"] = "bf16"
    optimizer: Literal["adamw", "sgd"] = "adamw"
    state_bytes: float | None = None
    activations_gib: float = 24.0
    step_seconds: float = 20.0
    buckets: int = 32


class Data(Section, frozen=True, kw_only=True):
    """This section describes a [stream of data](data.md#restarts-far-into-a-stream).

    seek_seconds:  A stream without a state needs this long to read past the data of one step.
    epoch_steps:   The stream begins again after this many steps. By default it never does.
    sharded:       The data is `Sharded`, so a constant batch waits for every seek and every pause.
    """

    seek_seconds: float = 0.0
    epoch_steps: int | None = None
    sharded: bool = False


class Evaluation(Section, frozen=True, kw_only=True):
    """This section describes what one replica does in [`job.pause()`](train.md#evaluate-save-export).

    duration_seconds:  An evaluation takes this long.
    every_steps:       The script evaluates after this many steps.
    """

    duration_seconds: float = 0.0
    every_steps: int = 1000


class Layout(Section, frozen=True, kw_only=True):
    """This section says how the GPUs are divided.

    replicas:           The job has this many replicas. A failure takes one of them away.
    ranks_per_replica:  A replica has this many GPUs. By default all GPUs are used.
    min_replicas:       Training stops below this many replicas. The default is half of them.
    spare_hosts:        This many hosts stand by. By default there are enough, and the cost includes them.
    """

    replicas: int
    ranks_per_replica: int | None = None
    min_replicas: int | None = None
    spare_hosts: int | None = None


class Runtime(Section, frozen=True, kw_only=True):
    """This section has the settings of the [runtime](settings.md#timeouts).

    catch_up:            A recovering replica sends `zeros`, as on GPUs, or is sent the gradients (`tap`).
    gradient_retention:  Gradients wait in this memory for a retry of their step.
    batch:               While a replica is away, steps take longer (`constant`) or are smaller (`elastic`).
    microbatches:        A step has this many forward passes.
    on_gpu_loss:         A replica without a spare host waits for one (`restart`), or shrinks.
    checkpoint_every:    The runtime saves a checkpoint after this many steps, or never for 0.
    wire_dtype:          Gradients travel as float32 (`same`), or rounded to half that size.
    chunk_mib:           Gradients travel in chunks of this size.
    slots:               This many chunks may be under way between two neighbours.
    window:              A recovering replica may hold the reduced gradients of this many steps.
    held_gib:            Each of its GPUs may hold this much of them on the host. The default is a Trainer's.
    timeouts:            Timeouts are given in seconds by name, as in `{chunk: 15}`.
    """

    catch_up: Literal["tap", "zeros"] = "zeros"
    gradient_retention: Literal["device", "host", "none"] = "device"
    batch: Literal["elastic", "constant"] = "constant"
    microbatches: int = 8
    on_gpu_loss: Literal["restart", "shrink"] = "restart"
    checkpoint_every: int = 100
    wire_dtype: Literal["same", "bfloat16"] = "same"
    chunk_mib: int = 8
    slots: int = 8
    window: int = 64
    timeouts: dict[str, float] = {}
    held_gib: float | None = None


TraceTimes = Literal[
    "",
    "seconds",
    "milliseconds",
    "microseconds",
    "nanoseconds",
    "minutes",
    "hours",
    "days",
    "day first",
    "month first",
]


class Failures(Section, frozen=True, kw_only=True):
    """Failures are drawn from the published causes, or replayed from a [log](forecasts.md#failure-logs).

    mtbf_minutes:     The whole job fails this often. The default is the published rate for its size.
    restart_seconds:  A failed replica is ready again after this time. The default depends on the job's size.
    repair_hours:     A broken host is back after this time, unless the log says when.
    trace:            This file is the failure log. The path is relative to the job file.
    trace_gpus:       The logged cluster has this many GPUs. By default it is as large as the job.
    trace_times:      The log's times have this unit or order.
    trace_columns:    These columns have the `time`, `host`, `cause`, `end`, `repair` time and `state`.
    trace_keep:       Only rows with these values count, as in `{event: [DBE, OTB]}`.
    trace_drop:       Rows with these values do not count.
    trace_ends:       A row with one of these states ends a failure.
    trace_causes:     These causes have these effects, as in `{"link flap*": flap}`.
    weibull_shape:    Times between failures have this Weibull shape. Below 1, failures cluster.
    bursts:           This share of the failures cuts the power of a rack or a building.
    offenders:        This many hosts fail again and again.
    offender_share:   This share of the failures strikes one of those hosts.
    per_component:    If true, each GPU, host and link fails independently.
    """

    mtbf_minutes: float | None = None
    restart_seconds: float | None = None
    repair_hours: float = 24.0
    trace: str = ""
    trace_gpus: int | None = None
    trace_times: TraceTimes = ""
    trace_columns: Columns = Columns()
    trace_keep: dict[str, OneOrMore] = {}
    trace_drop: dict[str, OneOrMore] = {}
    trace_ends: OneOrMore = ()
    trace_causes: dict[str, Effect] = {}
    weibull_shape: float | None = None
    bursts: float = 0.0
    offenders: int = 0
    offender_share: float = 0.5
    per_component: bool = False

    @property
    def patterns(self) -> Patterns:
        return Patterns(**{name: getattr(self, name) for name in Patterns.__struct_fields__})


class Checkpoints(Section, frozen=True, kw_only=True):
    """This section describes the storage, and the synchronous job that the report compares with.

    storage_gbytes:   The storage writes and reads this many GB a second. The default is 40 and 150 for
                      each 504 GPUs, as measured on one cluster.
    pause_seconds:    A synchronous job pauses this long to save. The default is 30, or what storage needs.
    minutes_between:  A synchronous job saves this often. The default is best by Daly's formula.
    notice_seconds:   The scheduler leaves this long for a save after SIGTERM. The default is 25.
    """

    storage_gbytes: float | None = None
    pause_seconds: float | None = None
    minutes_between: float | None = None
    notice_seconds: float | None = None


class Planned(Section, frozen=True, kw_only=True):
    """The report works out days, dates and cost from this section.

    days:               The job needs this many days of training without faults.
    start:              The job starts on this date, written as 2027-03-01.
    gpu_hour_price:     An hour of one GPU costs this much, in any currency. Without it no cost is shown.
    storage_price:      A TB of checkpoints costs this much a month.
    maintenance_hours:  Each host is out for maintenance for this many hours a month.
    """

    days: float = 30.0
    start: date | None = None
    gpu_hour_price: float | None = None
    storage_price: float = 0.0
    maintenance_hours: float = 0.0


class Shrink(Section, frozen=True, kw_only=True):
    """This section says how replicas [shrink](cluster.md#train-on-when-a-gpu-is-lost).

    by:               A replica leaves out the broken GPU's whole domain, or only that GPU. The runtime
                      can do the latter only if the replica is a single domain.
    domain_gpus:      A tensor-parallel domain has this many GPUs.
    reshard_seconds:  Shrinking or growing takes this long. The default is the time of a restart.
    extra_power:      With `by: gpu`, the rest of the domain may draw this share of extra power.
    attention_share:  With `by: gpu`, this share of a step is attention with one key-value head on each GPU.
                      It takes twice as long in a padded domain.
    """

    by: Literal["domain", "gpu"] = "domain"
    domain_gpus: int = 8
    reshard_seconds: float | None = None
    extra_power: float = 0.3
    attention_share: float = 0.2


class Accept(Section, frozen=True, kw_only=True):
    """A job gets GO only if it meets all of these thresholds.

    effective_training_time:  The goodput must be at least this share, with 95 % confidence.
    longest_stall_seconds:    All replicas may stand still for at most this long at a time.
    memory_share:             At most this share of a GPU's or a host's memory may be used.
    lost_steps:               Rollbacks may lose at most this many committed steps.
    """

    effective_training_time: float = 0.9
    longest_stall_seconds: float = 180.0
    memory_share: float = 0.95
    lost_steps: int = 0


class Run(Section, frozen=True, kw_only=True):
    """This section says how much is emulated.

    hours:  Each run lasts this many virtual hours.
    seeds:  This many runs are made.
    """

    hours: float = 4.0
    seeds: int = 6


class Source(msgspec.Struct, frozen=True):
    """Says whether a job's setting was measured, predicted, typed or left at its default. ``note`` names the
    run folder that supplied it, or gives other details."""

    kind: Literal["measured", "predicted", "typed", "default"]
    note: str = ""


class Sharding(msgspec.Struct, frozen=True):
    """In a replica of ``ranks``, the fullest GPU held one of ``state_parts`` of the model's state, and the
    gradients of one of ``gradient_parts`` of its parameters. Frozen parameters have none."""

    ranks: int
    state_parts: float
    gradient_parts: float


class Seen(msgspec.Struct, frozen=True, kw_only=True):
    """Holds what the folders of earlier runs show beyond the keys of a job file.

    gpu_bytes, host_bytes:  by how much a rank's memory in a dry run exceeded the arithmetic of ``sizes.py``
    growth_bytes:           what each step leaks on a GPU
    step_high_seconds:      the upper end of the interval, if the job's step is a dry run's prediction
    """

    sharding: Sharding | None = None
    gpu_bytes: int | None = None
    host_bytes: int | None = None
    growth_bytes: int = 0
    commit_seconds: float | None = None
    step_high_seconds: float | None = None
    warnings: tuple[str, ...] = ()


DERIVED = ("recorded", "read", "sources", "burst_at", "seen")  # fields of ``PlannedJob`` that are no keys


class PlannedJob(Section, frozen=True, kw_only=True):
    """A job file, and what was derived from it.

    recorded, read:  the failures in the log ``failures.trace``, and how that log was read
    sources:         where each non-default value comes from, keyed by a path such as "model.step_seconds"
    burst_at:        for a run that emulates a burst, its start time in seconds on the job's failure timeline
    """

    name: str = ""
    cluster: Cluster
    model: Model
    layout: Layout
    data: Data = Data()
    evaluation: Evaluation = Evaluation()
    runtime: Runtime = Runtime()
    failures: Failures = Failures()
    checkpoints: Checkpoints = Checkpoints()
    plan: Planned = Planned()
    shrink: Shrink = Shrink()
    accept: Accept = Accept()
    run: Run = Run()
    recorded: tuple[Event, ...] = ()
    read: Found | None = None
    sources: dict[str, Source] = {}
    burst_at: float | None = None
    seen: Seen = Seen()

    def source_of(self, path: str) -> Source:
        return self.sources.get(path, Source("default"))

    @property
    def sections(self) -> dict[str, Section]:
        return {
            name: part for name, part in msgspec.structs.asdict(self).items() if isinstance(part, Section)
        }

    @property
    def ranks_per_replica(self) -> int:
        return self.layout.ranks_per_replica or self.cluster.gpus // self.layout.replicas

    @property
    def min_replicas(self) -> int:
        return self.layout.min_replicas or max(1, self.layout.replicas // 2)

    @property
    def buildings(self) -> int:
        replicas_in_one = max(1, BUILDING_GPUS // self.ranks_per_replica)
        return self.cluster.buildings or math.ceil(self.layout.replicas / replicas_in_one)

    @property
    def planned_steps(self) -> float:
        return 86_400 * self.plan.days / self.model.step_seconds

    @property
    def shrinks(self) -> bool:
        return self.runtime.on_gpu_loss == "shrink"

    @property
    def shape(self) -> JobShape:
        """The job's numbers of replicas, ranks and buildings, from which the targets of faults are drawn."""
        return JobShape(
            replicas=self.layout.replicas,
            ranks_per_replica=self.ranks_per_replica,
            min_replicas=self.min_replicas,
            buildings=self.buildings,
        )


def changed(job: PlannedJob, path: str, value: object) -> PlannedJob:
    """Return a copy of ``job`` with the setting ``path``, such as "layout.replicas", set to ``value``. A new
    number of replicas resets the replica size and ``min_replicas`` to their derived defaults."""
    section, _, key = path.partition(".")
    values = {key: value}
    if path == "layout.replicas":
        values |= {"ranks_per_replica": None, "min_replicas": None}
    old = getattr(job, section)
    return msgspec.structs.replace(job, **{section: msgspec.structs.replace(old, **values)})
