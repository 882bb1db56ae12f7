"""Holds and checks the arguments of a Trainer, and declares the keys of its ``config``."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Any, Final, Literal, TypedDict

from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.distributed.device_mesh import DeviceMesh

from ftruntime.protocol.config import CatchUp, Ftar, Timeouts
from ftruntime.protocol.errors import ConfigError

from .membership.environment import fewest_replicas, job_name
from .membership.failure_report import final_refusals
from .state.named_losses import TrainedBy
from .state.objects import Stateful
from .update import Schedule, UpdateHook

# Fields of ``JobConfig`` that follow from an argument, and so are no keys of ``config``.
ARGUMENT_OF: Final = {
    "job": "job",
    "batch": "batch",
    "save_last": "save_last",
    "checkpoint_every": "save_every",
    "samples_per_step": "accumulation",
}


class Config(TypedDict, total=False):
    """Settings for ``Trainer(config=...)``. docs/settings.md says which of them replicas must share.

    The other fields of ``JobConfig`` are accepted too, unless an argument of the Trainer sets them.

    min_replicas:      the job waits while fewer replicas than this can train (default 1)
    lr_scaling:        how the learning rate follows an elastic batch that has shrunk (default ``sqrt``)
    divisor:           ``replicas`` divides gradients as if missing replicas had contributed zeros
    save_minutes:      minutes between checkpoints (default 10, unless ``save_every`` is given); 0 for none
    checkpoints_kept:  how many checkpoints stay on the disk (default 3)
    milestone_every:   steps between checkpoints that are never deleted; 0 for none
    on_unreadable:     ``skip`` lets a rollback pass over checkpoints that no replica can read
    compare_every:     steps between comparisons of the replicas' states (default 100); 0 turns them off
    not_finite:        ``exclude`` repeats a step without the replica whose gradient is not finite
    max_skipped:       the job ends after this many skipped updates in a row; 0 sets no limit
    stragglers:        what happens to a slow replica (default ``ease``)
    slow_factor:       a straggler takes this many times as long as the median replica (default 1.12)
    slow_seconds:      a straggler also takes at least this many seconds longer than the median (default 0.5)
    prove:             whether a replica must reproduce the job's warm-up to join (default: ``warm_up``)
    same_data:         ``False`` accepts data that differs between replicas and restarts, such as random rows
    streams:           the most replicas that can ever share the data; the first start fixes it
    recompute_every:   steps between checks in which all replicas compute the same microbatch
    duplicate_every:   steps between checks in which each rank computes its step twice
    timeouts:          fields of ``Timeouts``, in seconds
    catch_up:          fields of ``CatchUp``, which tune how a returning replica fetches the state
    ftar:              fields of ``Ftar``, which tune the all-reduce between replicas
    """

    min_replicas: int
    lr_scaling: Literal["none", "linear", "sqrt"]
    divisor: Literal["contributors", "replicas"]
    save_minutes: float
    checkpoints_kept: int
    milestone_every: int
    on_unreadable: Literal["wait", "skip"]
    compare_every: int
    not_finite: Literal["skip", "exclude"]
    max_skipped: int
    stragglers: Literal["ignore", "name", "ease", "replace"]
    slow_factor: float
    slow_seconds: float
    prove: bool
    same_data: bool
    streams: int
    recompute_every: int
    duplicate_every: int
    timeouts: Timeouts | Mapping[str, float]
    catch_up: CatchUp | Mapping[str, Any]
    ftar: Ftar | Mapping[str, Any]


@dataclass(frozen=True)
class Arguments:
    """The arguments of ``Trainer``, which documents them. Raises ConfigError for those that cannot work."""

    model: nn.Module | Sequence[nn.Module]
    optimizer: Any
    data: Any
    accumulation: int | Mapping[int, int] | None
    batch: str | None
    lr: Schedule | None
    scheduler: Any
    max_norm: float
    state: Mapping[str, Stateful | dict[str, Any]] | None
    values_bytes: int
    buffers: Mapping[str, str] | None
    before_update: UpdateHook | None
    after_update: UpdateHook | None
    save_every: int
    save_last: bool | None
    job: str
    config: Mapping[str, Any] | None
    warm_up: bool
    audit: bool
    metrics: Sequence[str]
    # A plain ``Job`` lacks these.
    epochs: int | None = None
    max_damaged: int = 0
    mesh: DeviceMesh | None = None
    offload: bool = False
    losses: Mapping[str, TrainedBy] | None = None
    scaler: GradScaler | None = None  # only an enabled one
    may_reset: Sequence[str] = ()
    within_replica: bool = False

    @classmethod
    def among(cls, variables: Mapping[str, Any]) -> Arguments:
        """Pick the arguments from a constructor's local ``variables``."""
        return cls(**{one.name: variables[one.name] for one in fields(cls) if one.name in variables})

    @final_refusals()
    def __post_init__(self) -> None:
        for name in ("lr", "before_update", "after_update"):
            hook = getattr(self, name)
            if hook is not None and not callable(hook):
                raise ConfigError(f"{name} is {hook!r}: it must be a function")
        if self.max_norm and not self.max_norm > 0:
            raise ConfigError(f"max_norm is {self.max_norm}: it must be positive, or 0 for no clipping")
        if not isinstance(self.config, Mapping | None):
            raise ConfigError(f"config is a {type(self.config).__name__}: give a dict of settings")
        for key in sorted(ARGUMENT_OF.keys() & (self.config or {}).keys()):
            raise ConfigError(f"config has no setting {key!r}: use the argument {ARGUMENT_OF[key]}=")
        if self.scaler is not None and (self.config or {}).get("not_finite") == "exclude":
            raise ConfigError(
                "not_finite is exclude, which would blame a replica for each overflow of scaler=: use skip"
            )

        if not isinstance(self.losses, Mapping | None):
            raise ConfigError(
                f"losses is {self.losses!r}: give a dict of names and the modules that they train"
            )
        names = self.metric_names
        distinct = all(isinstance(name, str) for name in names) and len({*names, "weight"}) > len(names)
        if isinstance(self.metrics, str) or not distinct:
            raise ConfigError(
                f"metrics is {self.metrics!r}: give a list of distinct names, without 'weight' and the losses"
            )

    @property
    def metric_names(self) -> list[str]:
        """The names of the losses and the metrics, in an order that is the same in every process."""
        return [*(self.losses or ()), *sorted(self.metrics, key=str)]

    @property
    def chooses_batch(self) -> bool:
        """Whether the script or the launcher asks for a kind of batch. If not, a stored job keeps its own."""
        return bool(self.batch or isinstance(self.accumulation, Mapping) or fewest_replicas())

    def settings(self) -> dict[str, Any]:
        """Return the fields of ``JobConfig`` that the arguments and ``config`` set."""
        config = self.config or {}
        ramps = isinstance(self.accumulation, Mapping)
        if fewest := fewest_replicas():  # replicas come and go, which must change neither batch nor rate
            config = {"min_replicas": fewest, **config}
        batch = self.batch or "constant"
        if ramps and batch != "constant":
            raise ConfigError(
                f"a batch that ramps up needs batch='constant', not {batch!r}: leave batch= out"
            )
        if self.save_last is not None:
            config = {**config, "save_last": self.save_last}
        return {"job": job_name(self.job), "batch": batch, "checkpoint_every": self.save_every, **config}
