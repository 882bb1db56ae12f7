"""What a training script uses: a loop that hides quorum, catch-up, vote and retry (docs/train.md).

    job = Trainer(model, optimizer, data=loader, lr=get_lr, max_norm=1.0)
    for step in job.steps(until=1000):
        for x, y in step:
            step.backward(model(x, y), weight=y.numel())

The body computes gradients and nothing else. After a failure it may run again for the same step, and a
replica that catches up does not run it at all.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from typing import Any, ClassVar

import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.profiler import record_function

from ftruntime.driver import Work
from ftruntime.protocol.errors import ConfigError

from .arguments import Arguments, Config
from .audit import audit_facts
from .execution import Execution
from .feeds import feed_of
from .loop.forms import DataForm, SourceForm
from .loop.guards import Guards, refuse_ddp
from .loop.step import Step
from .membership.environment import Environment, environment
from .membership.failure_report import FailureReport
from .membership.life_numbers import counted
from .membership.process_group import replica_mesh
from .membership.standalone import TIMEOUTS, Standalone, launched
from .model.bucket_groups import device_of, one_module
from .model.layout import ReplicaLayout
from .model.stand_in import trained
from .process import RankProcess, Script
from .shrink import RecordingProcess, ShrunkProcess
from .state.buffers import Buffers
from .state.objects import Stateful
from .state.optimizers import Optimizers
from .state.seeds import random_state_kept
from .state.trainee import TorchTrainee
from .update import Schedule, Update, UpdateHook, UpdateHooks


class Trainer:
    """Trains ``model`` (or a list of its pipeline stages) as one rank of one replica of a job.

    optimizer:         one, a list, or a container of them
    data:              a DataLoader, a dataset or a feed (docs/data.md), with ``epochs`` and ``max_damaged``
    source:            instead of ``data``: bytes by number. The body calls backward on a sum over samples
    accumulation:      microbatches of a rank in a step
    samples_per_step:  or else: samples of a replica in a step, all of its ranks together
    batch:             while a replica is away the global batch shrinks (``elastic``) or stays ``constant``
    lr:                the rate for a step's number, or a list with one for each parameter group
    scheduler:         instead of ``lr``: one or several, stepped after each update
    max_norm:          gradients are clipped to this norm over all ranks and replicas; 0: never
    state, others:     more of the state, with and without names: dicts, or objects with a ``state_dict``
    values_bytes:      room for what they hold besides tensors, if that grows beyond 64 KiB
    buffers:           patterns of names, each with ``mean``, ``sum``, ``constant`` or ``local``
    before_update:     called with the ``Update`` when parameters have their summed, clipped gradients
    after_update:      called after optimizer and scheduler. Both may change the state, at all replicas alike
    save_last:         False: do not save the last step, which a job with a folder of checkpoints does
    save_every:        steps between checkpoints
    mesh:              all ranks of the replica, with named dimensions
    config:            more of ``JobConfig``, which all replicas must share: ``timeouts``, ``lr_scaling`` ...
    warm_up:           run the body once before this process joins, so that nobody waits while it compiles
    offload:           keep the optimizer's state in host memory
    audit:             write digests and sums for ``fthsdp check``; for small models
    Raises ConfigError, in one line, for anything that cannot work.
    """

    execution: ClassVar[type[Execution]] = Execution
    _work: Work | None = None  # while the body runs

    def __init__(
        self,
        model: nn.Module | Sequence[nn.Module],
        optimizer: Any,
        source: Any = None,
        *,
        data: Any = None,
        epochs: int | None = None,
        max_damaged: int = 0,
        accumulation: int | None = None,
        samples_per_step: int | None = None,
        batch: str | None = None,
        lr: Schedule | None = None,
        scheduler: Any = None,
        max_norm: float = 0.0,
        state: Mapping[str, Stateful | dict[str, Any]] | None = None,
        others: Sequence[Stateful] = (),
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
    ) -> None:
        given = Arguments(**{name: value for name, value in locals().items() if name != "self"})
        if int(os.environ.get("WORLD_SIZE", "1")) > 1 and not dist.is_initialized():
            replica_mesh()
        self._failures = FailureReport()
        self._feed = feed_of(source if data is None else data, epochs=epochs, max_damaged=max_damaged)
        self._ends = epochs is not None
        self._started = False
        settings = given.settings()
        self.me = self._find_job(settings)
        self._failures.shrink_rules = self.me.layouts if self.me.missing else None
        script = self._script(given, settings)
        self.layout = script.layout
        self._process = _process_of(self.me, script)
        self.trainee = self._trainee(given, script)
        self._process.prepare(self.trainee, self.execution)
        self._body = self._process.body
        self.config = self._process.config
        self.driver = self._process.drivers[0]
        if audit:
            whole = self.driver.device.state.trainee is self.trainee and not self.me.missing
            self.driver.journal.facts = audit_facts(self._feed, self.trainee, whole)

    def _script(self, given: Arguments, settings: dict[str, Any]) -> Script:
        """Inspect the model and the optimizer. All ranks of the replica call it together."""
        model = one_module(given.model)
        optimizers = Optimizers(given.optimizer)
        refuse_ddp(model)
        model = trained(model, optimizers.single or optimizers)
        layout = ReplicaLayout(model, given.mesh, self.me.position, self.me.ranks)
        layout.check_short_batches(given.epochs is not None or given.max_damaged > 0)
        buffers = Buffers(model, given.buffers or {}, device_of(model))
        form = SourceForm if callable(getattr(given.source, "tokens", None)) else DataForm
        return Script(
            model=model,
            optimizers=optimizers,
            mesh=given.mesh,
            layout=layout,
            feed=self._feed,
            buffers=buffers,
            hooks=UpdateHooks(given.lr, given.before_update, given.after_update),
            settings=settings,
            samples_per_step=given.samples_per_step,
            accumulation=given.accumulation,
            max_norm=given.max_norm,
            form=form(layout, buffers, device_of(model)),
            warm_up=given.warm_up,
            offload=given.offload,
            audit=given.audit,
            standalone=self._standalone is not None,
            epochs=given.epochs,
        )

    def _trainee(self, given: Arguments, script: Script) -> TorchTrainee:
        return TorchTrainee(
            self._process.updated,
            given.optimizer,
            given.scheduler,
            others=[*given.others, *filter(None, [self._feed.state])],
            max_norm=given.max_norm,
            offload=given.offload,
            state=given.state,
            totals=script.form.totals,
            hooks=self._process.hooks,
            values_bytes=given.values_bytes,
        )

    def _find_job(self, settings: dict[str, Any]) -> Environment:
        saves = bool(settings["checkpoint_every"] or settings.get("save_last"))
        self._standalone = None if launched() else Standalone(settings["job"], saves)
        if self._standalone is None:
            return counted(environment(), settings["job"])
        settings.update(timeouts=TIMEOUTS, min_replicas=1)
        return environment(self._standalone.variables)

    @property
    def step(self) -> int:
        """Updates that the state contains."""
        return self.driver.device.state.step

    @property
    def last_update(self) -> Update | None:
        """The newest one that this process has applied."""
        return self.trainee.last_update

    @property
    def is_main(self) -> bool:
        """After the loop: true at one rank of the job, for example to export the model."""
        return self._process.is_main()

    def steps(self, until: int | None = None) -> Iterator[Step]:
        """Attempts at steps, until the state has ``until`` updates or all ``epochs`` are trained.

        Ends when all replicas have the last state, or ``timeouts.linger`` has passed.
        """
        if until is None and not self._ends:
            raise ConfigError("the job has no end: give steps(until=), or give the Trainer epochs=")
        if until is not None and until < 1:
            raise ConfigError(f"until is {until}: a job ends with step 1 at the earliest")
        if self._started:
            raise ConfigError("steps() is called twice: one loop runs through all epochs, see step.epoch")
        self._started = True
        self._feed.until = until or 0
        self._process.pause_watchdogs(self._standalone is not None)
        alone = self.me.replicas == self.me.ranks == 1
        with closing(Guards(self.trainee, self._body, alone)) as guards:
            for work in self._process.works(until or 0):
                yield from self._attempt(work, guards)
        self._process.stop()
        self._failures.finished(self._name, self.step)
        self._close()

    @property
    def _name(self) -> str:
        return f"rank {self.me.replica}/{self.me.position} of {self.config.job}"

    def _attempt(self, work: Work, guards: Guards) -> Iterator[Step]:
        self._failures.working(self._name, work)
        with record_function("fthsdp.warm-up" if work.plan is None else "fthsdp.compute"):
            work.corpus_digest = self._feed.digest(work.ranges) if self._process.audit else 0
            step = self._body.begin(work, self.config)
            with guards.watching(step):
                self._work = work
                try:
                    yield step
                except GeneratorExit:  # a break, or an exception in the body
                    if work.plan is not None:
                        self._process.pause(True, final=True)
                    raise
                finally:
                    self._work = None
            self._body.complete(work, step)

    def _close(self) -> None:
        self._feed.close()
        if self._standalone is not None:
            self._standalone.close()

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Around long work in the loop, such as an evaluation, at all ranks of the replica.

        The other replicas train on, nothing times out, and the model stays as it is. Random numbers that
        are drawn inside do not affect the training. Afterwards this replica catches up.
        """
        if self.trainee.updating:
            raise ConfigError("job.pause() is called in an update: move the long work into the loop's body")
        work = self._work
        already = self.driver.watchdog.paused
        began_s = time.monotonic()
        self._process.pause_watchdogs(True)
        in_round = work is not None and work.plan is not None and not already
        if in_round:
            self._process.pause(True)
        try:
            with random_state_kept(self.trainee.device):
                yield
        finally:
            self._process.pause_watchdogs(already)
            if work is not None and in_round:
                work.began_s += time.monotonic() - began_s  # it has not computed slowly
                self._process.pause(False)


def _process_of(me: Environment, script: Script) -> RankProcess:
    if me.layouts is None:
        return RankProcess(me, script)
    return (ShrunkProcess if me.missing else RecordingProcess)(me, script, me.layouts)
