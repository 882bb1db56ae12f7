"""The settings of an emulation: one frozen object, validated before anything is built.

Invalid values raise a one-line ConfigError (ScheduleError for a fault file) with the value and the remedy.
``settings_file.py`` reads settings from a file.
"""

import math
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Literal

import msgspec
import psutil

import faultinject
from faultinject import AnyFault, JobShape, Schedule, ScheduleError
from faultinject.spares import with_repairs
from faultinject.vocabulary import GpuBroken
from ftruntime.protocol import config
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.sizes import MOST_AMOUNT, MOST_CHUNKS, MOST_PROCESSES, MOST_RANKS
from ftruntime.system.memory import host_bytes

from ..devices.hardware import MemoryConfig, slots_bytes

MEMORY_PER_RANK = 6_000  # bytes of this process for one emulated rank in fingerprint fidelity
MEMORY_FACTOR = {"fingerprint": 1, "tensor": 8}
PATIENCE = 0.75  # of a step, for the chunk time-out
REPAIR_HOURS = 24.0
MOST_BUCKETS = 4_096
MOST_FAULTS = (
    50_000  # expected of a run: half of what a schedule may hold, for a run takes longer with faults
)
# A safety stop, far beyond what a run with faults needs: one that cannot make progress must end.
STOP_HOURS, STOP_FACTOR = 24.0, 20.0

# Defines the type, the default and the meaning of the settings that a real job has too.
JOB = config.JobConfig()

Faults = Schedule | Iterator[tuple[AnyFault, ...]]


class RunSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Holds the settings of an emulation. Equal settings (and faults) give equal traces.

    Fields shared with ``JobConfig`` are documented there. Only ``min_replicas`` has a different default here.

    steps:              the run ends when this step is committed
    agreed_end:         the replicas stop at ``steps`` themselves; the run ends when each is done or down
    faults:             "none", "table" (drawn from the table of causes), or the path of a schedule
    mtbf_minutes:       for "table": virtual minutes between failures; None: the published figure, scaled
    min_replicas:       None means half of the replicas; in a real job the default is one
    buckets, bucket_mib, chunk_mib, slots:  a rank's buckets, their size, chunk size, chunks in flight
    step_seconds:       virtual seconds for the forward and backward pass of ``samples_per_step`` samples
    jitter:             the fraction by which a replica's step time may vary, up or down
    corpus:             text files; without any, faker makes documents in ``locales`` (by default, several)
    max_virtual_hours:  stops a run that does not end; None: far beyond what ``steps`` need
    restart_seconds:    how long a replica takes to restart and warm up; None: drawn from published figures
    restart_backoff:    a life of under two minutes delays the next restart by 10 s or more
    delays_overlap:     the delays of one restart overlap, as the boots of its hosts do, and do not add up
    restart_ranks:      how many GPUs a replica's emulated ranks stand for; 0: ranks_per_replica
    on_gpu_loss:        what a replica does if a GPU breaks and there is no spare host (``job/gpu_pool.py``)
    shrink_by:          whether a shrinking replica leaves out the GPU's whole domain, or the GPU alone
    domain_gpus:        the number of GPUs in a domain, which is a tensor-parallel group
    extra_power:        the extra power that the domain's other GPUs may draw, as a fraction of their rating
    attention_share:    the share of a step that takes twice as long in a domain that lacks a GPU
    spare_hosts:        the number of hosts that stand by to replace those with broken GPUs
    repair_hours:       for "table": how long a GPU stays broken; None: 24. But if neither this, nor
                        ``spare_hosts``, nor shrinking is set, no GPU stays broken beyond a restart
    reshard_seconds:    how long a restart into another layout takes; None: as long as any restart
    grow_gain:          the throughput that a shrunk replica must gain to restart with more GPUs, as a
                        fraction of a whole replica's throughput; None: enough to make up for the restart
    state_gib:          the size of a rank's parameters and optimizer, which a returning replica fetches
    host_gbps:          the speed of the link over which a rank fetches them
    hbm_gib:            memory of a mock GPU
    buildings:          replica r lies in building r mod buildings
    uplink_gbps:        the link from a building to the others, which all its GPUs share; None: no limit
    ring_by_place:      replicas know their buildings, as under a launcher with topology; otherwise the ring
                        follows their numbers
    fold:               run only one of the positions that behave alike (fingerprint fidelity only)
    workers:            processes that run the job together; any number gives the same trace
    port:               the port on which the workers of one machine meet; 0: any free one
    worker_timeout:     the longest time that workers wait for each other, in seconds
    restart_rules:      2: the launcher gives up a job that gets no further; 1: it never does; 0: nor do
                        the leaders rely on it, as in a job that ``fthsdp launch`` has not started
    overrides:          any other key of JobConfig, nested as there; they win over the fields above
    """

    replicas: int = JOB.replicas
    ranks_per_replica: int = JOB.ranks_per_replica
    steps: int = 200
    seed: int = 0
    faults: str = "none"
    mtbf_minutes: float | None = None
    fidelity: Literal["fingerprint", "tensor"] = "fingerprint"
    catch_up: config.CatchUpMode = JOB.catch_up.mode
    gradient_retention: config.GradientRetention = JOB.gradient_retention
    min_replicas: int | None = None
    buckets: int = 1
    bucket_mib: int = 96
    chunk_mib: int = JOB.ftar.chunk_bytes >> 20
    slots: int = JOB.ftar.slots
    streams: int = JOB.streams
    samples_per_step: int = JOB.samples_per_step
    batch: config.Batch = JOB.batch
    microbatch: int = JOB.microbatch
    recompute_every: int = JOB.recompute_every
    duplicate_every: int = JOB.duplicate_every
    stragglers: config.StragglerPolicy = JOB.stragglers
    checkpoint_every: int = JOB.checkpoint_every
    divisor: config.Divisor = JOB.divisor
    lr_scaling: config.LrScaling = JOB.lr_scaling
    step_seconds: float = 20.0
    jitter: float = 0.0
    corpus: tuple[str, ...] = ()
    locales: tuple[str, ...] = ()
    max_virtual_hours: float | None = None
    fan_out: int = JOB.fan_out
    restart_seconds: float | None = None
    restart_ranks: int = 0
    restart_backoff: bool = True
    delays_overlap: bool = False
    on_gpu_loss: Literal["restart", "shrink"] = "restart"
    shrink_by: Literal["domain", "gpu"] = "domain"
    domain_gpus: int = 1
    extra_power: float = 0.0
    attention_share: float = 0.0
    spare_hosts: int | None = None
    repair_hours: float | None = None
    reshard_seconds: float | None = None
    grow_gain: float | None = None
    state_gib: float = 14.0
    host_gbps: float = 100.0
    hbm_gib: float = 80.0
    buildings: int = 12
    uplink_gbps: float | None = None
    ring_by_place: bool = True
    fold: bool = False
    agreed_end: bool = False
    workers: int = 1
    port: int = 0
    worker_timeout: float = 300.0
    restart_rules: Literal[0, 1, 2] = 2
    overrides: dict[str, Any] = {}

    def __post_init__(self) -> None:
        if self.min_replicas is None:
            msgspec.structs.force_setattr(self, "min_replicas", max(1, self.replicas // 2))

    @property
    def ranks(self) -> int:
        return self.replicas * self.ranks_per_replica

    @property
    def gpus_per_replica(self) -> int:
        return self.restart_ranks or self.ranks_per_replica

    @property
    def models_repairs(self) -> bool:
        return self.on_gpu_loss == "shrink" or self.spare_hosts is not None or self.repair_hours is not None

    @property
    def stop_seconds(self) -> float:
        """Virtual seconds after which the run ends, whatever it has reached."""
        if self.max_virtual_hours is not None:
            return self.max_virtual_hours * 3600.0
        return STOP_HOURS * 3600.0 + STOP_FACTOR * self.steps * self.step_seconds

    def job_config(self) -> config.JobConfig:
        """Return the configuration of the emulated job. Raises ConfigError."""
        for name in ("buckets", "bucket_mib", "chunk_mib", "slots"):
            if getattr(self, name) < 1:
                raise ConfigError(f"{name} is {getattr(self, name)}: it must be at least 1")
        if self.buckets > MOST_BUCKETS:
            raise ConfigError(f"buckets is {self.buckets}: it must be at most {MOST_BUCKETS}")
        same = {name: getattr(self, name) for name in SAME_NAME}
        ftar = {
            "buckets": [self.bucket_mib << 20] * self.buckets,
            "chunk_bytes": self.chunk_mib << 20,
            "slots": self.slots,
        }
        own = {**same, "ftar": ftar, "catch_up": {"mode": self.catch_up}, "timeouts": self._timeouts()}
        own["on_unreadable"] = "skip"  # no operator watches an emulated job
        return config.load(merge(own, self.overrides))

    def _timeouts(self) -> dict[str, float]:
        """Return the protocol's timeouts, scaled to the step time.

        The others may have to wait a whole step for a joining replica. So a step must be shorter than two
        chunk timeouts, or that replica would count as stalled.
        """
        default = config.Timeouts()
        patient = PATIENCE * self.step_seconds * (1 + self.jitter)
        return {"chunk": min(max(default.chunk, patient), 0.49 * default.round)}

    def shape(self) -> JobShape:
        """Return the replicas, ranks and buildings that faults can hit. Raises ConfigError."""
        job = self.job_config()
        return JobShape(
            replicas=job.replicas,
            ranks_per_replica=job.ranks_per_replica,
            min_replicas=job.min_replicas,
            buildings=self.buildings,
        )

    def mtbf_seconds(self) -> float:
        """The mean virtual seconds between randomly drawn failures (``--faults table``)."""
        if self.mtbf_minutes is not None:
            return self.mtbf_minutes * 60.0
        return faultinject.default_mtbf(self.shape())

    def check(self) -> RunSettings:
        """Return self if the settings can run on this machine. Raises ConfigError."""
        job = self.job_config()
        if job.ftar.sums not in ("ring", "ftar"):
            raise ConfigError(f"ftar.sums is {job.ftar.sums}, which is not emulated: choose ring or ftar")
        if job.ftar.wire_dtype != "same":
            raise ConfigError(
                f"ftar.wire_dtype is {job.ftar.wire_dtype}, which is not emulated: leave it out"
            )
        for complaint in _complaints(self):
            raise ConfigError(complaint)
        longest = self.step_seconds * (1 + self.jitter)
        if longest >= job.timeouts.round:
            raise ConfigError(
                f"step_seconds {self.step_seconds:g} with jitter {self.jitter:g} is too long for "
                f"timeouts.round {job.timeouts.round:g} s: every step would be given up; "
                "raise timeouts.round in a --config file"
            )
        if self.faults == "table":
            _check_mtbf(self)
        _check_device(self, job)
        if (chunks := sum(job.ftar.buckets) // job.ftar.chunk_bytes) > MOST_CHUNKS:
            what = f"ftar.chunk_bytes {job.ftar.chunk_bytes} makes {chunks:,} chunks"
            raise ConfigError(f"{what}, and at most {MOST_CHUNKS:,} are emulated: raise it")
        _check_memory(self, memory_available())
        return self

    def load_faults(self) -> Faults:
        """The faults of the run. Raises ScheduleError or ConfigError for a bad file or MTBF."""
        if self.faults == "none":
            return Schedule(job=self.shape())
        if self.faults == "table":
            mtbf = self.mtbf_seconds()
            drawn = faultinject.interruptions(self.shape(), seed=self.seed, mtbf_seconds=mtbf)
            repair_s = 3600 * (self.repair_hours or REPAIR_HOURS)
            return with_repairs(drawn, repair_s) if self.models_repairs else drawn
        if not Path(self.faults).exists():
            raise ScheduleError(
                f"faults {self.faults!r}: no such file; write none, table, or a schedule's path"
            )
        schedule = faultinject.load(self.faults, self.shape())
        if self.workers > 1 and any(fault.point for fault in schedule.faults):
            raise ConfigError(f"workers is {self.workers}: faults at fault points are for one; write 1")
        last = max((gpu for f in schedule.faults if isinstance(f, GpuBroken) for gpu in f.gpus), default=0)
        if last >= self.gpus_per_replica:
            raise ScheduleError(
                f"{self.faults}: gpus has {last}, and a replica has {self.gpus_per_replica} GPUs; "
                "write lower numbers, or set restart_ranks"
            )
        return schedule


MORE_THAN_ZERO = (
    "step_seconds", "restart_seconds", "state_gib", "host_gbps", "hbm_gib", "mtbf_minutes",
    "max_virtual_hours", "repair_hours", "reshard_seconds", "uplink_gbps", "worker_timeout",
)  # fmt: skip
COUNTS = ("samples_per_step", "spare_hosts", "restart_ranks", "buildings")
# Fields that JobConfig has by the same name.
SAME_NAME = tuple(
    name for name in RunSettings.__struct_fields__
    if name in config.JobConfig.__struct_fields__ and name != "catch_up"
)  # fmt: skip


def merge(below: Mapping[str, Any], above: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``below`` updated with the values of ``above``, also within nested tables."""
    merged = dict(below)
    for key, value in above.items():
        under = merged.get(key)
        both = isinstance(under, Mapping) and isinstance(value, Mapping)
        merged[key] = merge(dict(under or {}), value) if both else value
    return merged


def _complaints(s: RunSettings) -> Iterator[str]:
    if not 1 <= s.steps < 2**53:
        yield f"steps is {s.steps}: it must be at least 1"
    if not 0 <= s.seed < 2**64:
        yield f"seed is {s.seed}: it must be 0 to 2**64 - 1"
    for name in MORE_THAN_ZERO:
        value = getattr(s, name)
        if value is not None and not 0 < value < math.inf:
            yield f"{name} is {value:g}: it must be a number above 0"
    for names, most in ((MORE_THAN_ZERO, MOST_AMOUNT), (COUNTS, MOST_RANKS)):
        for name in names:
            if (getattr(s, name) or 0) > most:
                yield f"{name} is {getattr(s, name)}: it must be at most {most:,}"
    if s.step_seconds < 1e-6:
        yield f"step_seconds is {s.step_seconds:g}: it must be at least 1e-06"
    if s.fold and s.fidelity != "fingerprint":
        yield f"fold is for fidelity fingerprint: with {s.fidelity} every rank has numbers of its own"
    if s.restart_ranks < 0:
        yield f"restart_ranks is {s.restart_ranks}: it must be 0 (ranks_per_replica) or more"
    if s.buildings < 1:
        yield f"buildings is {s.buildings}: it must be at least 1"
    yield from _complaints_of_workers(s)
    yield from _complaints_of_gpu_loss(s)
    if not 0 <= s.jitter < 1:
        yield f"jitter is {s.jitter:g}: it is a share, 0 or more and below 1"
    if s.locales:
        from ..devices.corpus import FakerCorpus

        FakerCorpus(0, s.locales, streams=1)  # raises ConfigError for an unknown locale
    for path in s.corpus:
        if not Path(path).is_file():
            what = "is a directory" if Path(path).is_dir() else "is missing"
            yield f"corpus file {path} {what}: name a text file"


def _complaints_of_gpu_loss(s: RunSettings) -> Iterator[str]:
    if s.spare_hosts is not None and s.spare_hosts < 0:
        yield f"spare_hosts is {s.spare_hosts}: it must be 0 or more"
    for name in ("extra_power", "attention_share", "grow_gain"):
        if not 0 <= (getattr(s, name) or 0) <= 1:
            yield f"{name} is {getattr(s, name):g}: it is a share, 0 to 1"
    if s.on_gpu_loss == "restart":
        default = RunSettings()
        for name in (
            "shrink_by",
            "domain_gpus",
            "extra_power",
            "attention_share",
            "reshard_seconds",
            "grow_gain",
        ):
            if getattr(s, name) != getattr(default, name):
                yield f"{name} {getattr(s, name)} does nothing with on_gpu_loss restart: set that to shrink"
        return
    if s.ranks_per_replica < 2:
        yield "ranks_per_replica is 1: a replica needs 2 or more to shrink"
    least, most = (1, s.gpus_per_replica // 2) if s.shrink_by == "domain" else (2, s.gpus_per_replica)
    if not least <= s.domain_gpus <= most:
        yield (
            f"domain_gpus is {s.domain_gpus}: to shrink a replica of {s.gpus_per_replica} GPUs "
            f"by a {s.shrink_by}, it must be {least} to {most}"
        )
    for name in ("extra_power", "attention_share"):
        if getattr(s, name) and s.shrink_by == "domain":
            yield f"{name} {getattr(s, name):g} does nothing for a domain left out: set shrink_by to gpu"


def _complaints_of_workers(s: RunSettings) -> Iterator[str]:
    if not 1 <= s.workers <= s.ranks_per_replica:
        yield (
            f"workers is {s.workers}: it must be 1 to ranks_per_replica, {s.ranks_per_replica}, "
            "for each runs some positions of every replica"
        )
    if s.workers > MOST_PROCESSES:
        yield f"workers is {s.workers}: it must be at most {MOST_PROCESSES:,}"
    if s.workers > 1 and s.fold:
        yield f"fold runs in one process: what is left to run is little; lower workers from {s.workers} to 1"
    if not 0 <= s.port < 65536:
        yield f"port is {s.port}: it must be 0 (any that is free) to 65535"


def _check_mtbf(settings: RunSettings) -> None:
    """Raise ConfigError if the failure rate would produce more faults than a schedule can hold."""
    seconds = settings.steps * settings.step_seconds
    if seconds / settings.mtbf_seconds() > MOST_FAULTS:
        raise ConfigError(
            f"mtbf_minutes {settings.mtbf_seconds() / 60:g} gives more than {MOST_FAULTS} faults in "
            f"{settings.steps} steps: raise it or lower steps"
        )


def _check_device(settings: RunSettings, job: config.JobConfig) -> None:
    """Raise ConfigError if a step does not fit in GPU memory, since the rank would die at every restart."""
    ftar, state = job.ftar, settings.state_gib * (1 << 30)
    buffers = 2 * sum(ftar.buckets) + slots_bytes(ftar)  # gradients and their sums
    needed = int(state) + buffers + MemoryConfig().activations
    if needed > settings.hbm_gib * (1 << 30):
        raise ConfigError(
            f"hbm_gib is {settings.hbm_gib:g}: a step takes {_gib(needed)} GiB of a GPU "
            f"({settings.state_gib:g} of state_gib, {_gib(buffers)} of gradients, the rest activations): "
            "raise hbm_gib"
        )


def _check_memory(settings: RunSettings, available: int) -> None:
    if settings.fold:
        return  # what is run is a small part of the ranks
    needed = settings.ranks * MEMORY_PER_RANK * MEMORY_FACTOR[settings.fidelity]
    if needed > available:
        raise ConfigError(
            f"{settings.ranks} ranks ({settings.replicas} replicas x {settings.ranks_per_replica}) need "
            f"about {_gib(needed)} GiB of memory in {settings.fidelity} fidelity, and {_gib(available)} GiB "
            "are available: lower replicas or ranks_per_replica"
        )


def memory_available() -> int:
    """Return how many more bytes this process may allocate, within the machine's or its container's limit."""
    return min(int(psutil.virtual_memory().available), host_bytes())


def _gib(size: int) -> str:
    """Format ``size`` bytes as GiB with one decimal. It works for integers of any size."""
    tenths = size * 10 >> 30
    return f"{tenths // 10:,}.{tenths % 10}"
