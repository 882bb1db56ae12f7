"""Offers a training script a loop that hides quorum, catch-up, vote and retry (docs/train.md).

    job = Trainer(model, optimizer, loader, lr=get_lr, max_norm=1.0)
    for step in job.steps(until=1000):
        for x, y in step:
            step.backward(model(x, y), weight=y.numel())

The body computes gradients and nothing else. After a failure it may run again for the same step, and a
replica that catches up does not run it at all.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.distributed.device_mesh import DeviceMesh

from ftruntime.protocol.errors import ConfigError

from .arguments import Arguments, Config
from .job import Inspected, Job
from .loop.forgotten import ForgottenState
from .loop.forms import DataForm
from .loop.gradients import Gradients
from .loop.guards import Guards, StateGuards, refuse_ddp
from .membership.failure_report import final_refusals
from .model.bucket_groups import check_distinct_names, device_of, one_module
from .model.layout import ReplicaLayout
from .process import RankProcess
from .shrink import RecordingProcess, ShrunkProcess
from .start_up import Script
from .state._grad_scaler import enabled_scaler
from .state.buffers import Buffers
from .state.named_losses import TrainedBy
from .state.objects import Stateful
from .state.optimizers import Optimizers
from .state.trainee import TorchTrainee
from .update import Schedule, UpdateHook


class Trainer(Job):
    """Trains a model as one rank of one replica of a job. Raises ConfigError for what cannot work.

    It is a ``Job`` that finds and collects the gradients itself, and has all methods of that class.

    model:             A module, or a list of this rank's pipeline stages.
    optimizer:         One optimizer, a list of them, or a container with a ``step`` method.
    data:              A DataLoader or a feed (docs/data.md).
    epochs:            The job ends when every sample was trained this often.
    max_damaged:       How many unreadable samples a process may skip.
    accumulation:      The number of microbatches per rank and step. A dict such as ``{0: 1, 1000: 4}`` maps a
                       step to the number used from that step on.
    batch:             While a replica is away, the global batch stays ``constant`` (the default) or shrinks
                       (``elastic``). Without it, a stored job keeps its own.
    lr:                A function of ``step.number`` that returns the learning rate, or one for each group.
    scheduler:         One or several schedulers in place of ``lr``. They are stepped after each update.
    max_norm:          Gradients are clipped to this norm over all ranks and replicas, unless it is 0.
    state:             More state by name: dicts, or objects with a ``state_dict``.
    values_bytes:      The bytes reserved for the state's non-tensor values. Set it if they grow past 64 KiB.
    buffers:           Patterns of buffer names, each with ``mean``, ``sum``, ``constant`` or ``local``.
    before_update:     Is called with the ``Update`` when the parameters have their summed, clipped gradients.
    after_update:      Is called after optimizer and scheduler. Both hooks may change the state, but must make
                       the same change in every replica. If logging under ``is_main`` fails, the job saves.
    save_every:        The number of steps between checkpoints. By default, a launched job saves every 10
                       minutes (``save_minutes`` in ``config``).
    save_last:         Whether the last step is saved. By default it is, if the job has a folder of
                       checkpoints.
    mesh:              The mesh of all ranks of the replica, with named dimensions.
    job:               The name of the job, unless the launcher sets one.
    config:            More settings, which all replicas must share (``Config``).
    warm_up:           Whether the body runs once before this process joins, so that nobody waits while it
                       compiles.
    offload:           Whether the optimizer's state is kept in host memory.
    audit:             Whether to write digests and sums for ``fthsdp check``. This suits only small models.
    metrics:           The names for ``step.log`` and ``job.share``.
    losses:            The names for ``step.backward(name=)``, each with the module or parameters that it
                       trains.
    scaler:            A ``torch.amp.GradScaler``, for float16. The Trainer scales, unscales and updates it.
    may_reset:         Names or patterns of the script's variables that a restart may reset, such as a cache.
    within_replica:    Whether the script means one replica by its world size, its gathered features and
                       ``SyncBatchNorm``. Otherwise a new job with several replicas refuses them.
    """

    def __init__(
        self,
        model: nn.Module | Sequence[nn.Module],
        optimizer: Any,
        data: Any,
        *,
        epochs: int | None = None,
        max_damaged: int = 0,
        accumulation: int | Mapping[int, int] | None = None,
        batch: str | None = None,
        lr: Schedule | None = None,
        scheduler: Any = None,
        max_norm: float = 0.0,
        state: Mapping[str, Stateful | dict[str, Any]] | None = None,
        values_bytes: int = 0,
        buffers: Mapping[str, str] | None = None,
        before_update: UpdateHook | None = None,
        after_update: UpdateHook | None = None,
        save_every: int = 0,
        save_last: bool | None = None,
        mesh: DeviceMesh | None = None,
        job: str = "job",
        config: Config | dict[str, Any] | None = None,
        warm_up: bool = True,
        offload: bool = False,
        audit: bool = False,
        metrics: Sequence[str] = (),
        losses: Mapping[str, TrainedBy] | None = None,
        scaler: GradScaler | None = None,
        may_reset: Sequence[str] = (),
        within_replica: bool = False,
    ) -> None:
        with final_refusals():
            scaler = enabled_scaler(scaler)
        may_reset = [may_reset] if isinstance(may_reset, str) else may_reset
        self._given = Arguments.among(locals())
        self._begin(self._given)

    def _inspect(self, given: Arguments) -> Inspected:
        model = one_module(given.model)
        optimizers = Optimizers(given.optimizer)
        refuse_ddp(model)
        layout = ReplicaLayout(model, given.mesh, self.me.position, self.me.ranks)
        layout.check_short_batches(given.epochs is not None or given.max_damaged > 0)
        if layout.stages == 1:
            check_distinct_names(model)
        buffers = Buffers(model, given.buffers or {}, device_of(model))
        if given.scaler is not None and layout.stages > 1:
            raise ConfigError(
                "scaler= does not work in a pipeline, whose schedule runs backward: use bfloat16"
            )
        form = partial(DataForm, scaler=given.scaler)
        return Inspected(model, optimizers, layout, buffers, form, TorchTrainee)

    def _process_of(self, script: Script) -> RankProcess:
        me = self.me
        if me.layouts is None:
            return RankProcess(me, script)
        return (ShrunkProcess if me.missing else RecordingProcess)(me, script, me.layouts)

    def _make_guards(self) -> StateGuards:
        me, entry, given = self.me, self._process.entry, self._given
        assert isinstance(self._body.gradients, Gradients)
        self._body.gradients.note_resume_point(self._process.resumes_at)
        alone = me.replicas == me.ranks == 1
        guards = Guards(self.trainee, self._body, alone, entry.branched_at, entry.refuses_until)
        if me.replicas > 1 and not given.within_replica:
            guards.scope = self.layout
        # A dry run without replicas never restarts, and a whole replica has looked before any can shrink.
        if self.execution.resumes and not me.missing:
            local = (name for name, rule in (given.buffers or {}).items() if rule == "local")
            guards.forgotten = ForgottenState(
                self.trainee,
                self._process.hooks._asdict(),
                (*given.may_reset, *local),
                guards.report,
                restarts=me.replicas > 1 or me.checkpoints is not None,
                first_step=self.config.origin.step,
            )
        return guards
