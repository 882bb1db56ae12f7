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

import msgspec
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.profiler import record_function

from ftruntime.checkpoints import folder_of
from ftruntime.driver import Driver, Settings, Work
from ftruntime.protocol.config import JobConfig, Origin, check
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ledger import assign
from ftruntime.protocol.plan import beginning

from .body import Body
from .buffers import Buffers
from .configure import job_config, state_digest
from .environment import Environment, environment, job_name
from .execution import Execution
from .failures import FailureReport
from .feeds import Share, feed_of
from .feeds.source import SourceFeed
from .groups import device_of, one_module
from .guards import Guards, refuse_ddp
from .initial import adopt_initial_state
from .layout import ReplicaLayout
from .lives import counted
from .norms import SquareNorm
from .objects import Stateful
from .optimizers import Optimizers
from .replica import replica_mesh
from .restore import begin_with
from .seeds import random_state_kept
from .shelf import TorchShelf
from .stand_in import trained
from .standalone import TIMEOUTS, Standalone, launched
from .step import Step
from .totals import bucket_bytes
from .trainee import TorchTrainee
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
        batch: str = "elastic",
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
        mesh: DeviceMesh | None = None,
        job: str = "job",
        config: dict[str, Any] | None = None,
        warm_up: bool = True,
        offload: bool = False,
        audit: bool = False,
    ) -> None:
        if int(os.environ.get("WORLD_SIZE", "1")) > 1 and not dist.is_initialized():
            replica_mesh()
        self._failures = FailureReport()
        hooks = _checked(UpdateHooks(lr, before_update, after_update), max_norm)
        if (source is None) == (data is None):
            raise ConfigError("the Trainer needs its data once: give data=, for example a DataLoader")
        self._feed = feed_of(source if data is None else data, epochs=epochs, max_damaged=max_damaged)
        # A source keeps the buckets and the state of the first release, so that its jobs can go on.
        self._weighted = not callable(getattr(source, "tokens", None))
        self._warm_up, self._audit, self._ends, self._started = warm_up, audit, epochs is not None, False
        settings = {"job": job_name(job), "batch": batch, "checkpoint_every": save_every, **(config or {})}
        self.me = self._find_job(settings)
        model, optimizers = one_module(model), Optimizers(optimizer)
        refuse_ddp(model)
        model = trained(model, optimizers.single or optimizers)
        self.layout = ReplicaLayout(model, mesh, self.me.position, self.me.ranks)
        self.layout.check_short_batches(epochs is not None or max_damaged > 0)
        self._buffers = Buffers(model, buffers or {}, device_of(model))
        self.trainee = TorchTrainee(
            model, optimizer, scheduler, [*others, *filter(None, [self._feed.state])], max_norm, offload,
            state=state, buffers=self._buffers if self._weighted else None, hooks=hooks,
            values_bytes=values_bytes,
        )  # fmt: skip
        self._body = Body(self.trainee, self.layout, self._feed, self._buffers, self._weighted)
        self.config = self._configured(self._samples(samples_per_step, accumulation), settings)
        self._execution = self.execution(self.me, self.trainee, self.config)
        self._audit |= self._execution.audit
        self.driver = self._make_driver(self._name_initial_state(settings))

    def _find_job(self, settings: dict[str, Any]) -> Environment:
        saves = bool(settings["checkpoint_every"])
        self._standalone = None if launched() else Standalone(settings["job"], saves)
        if self._standalone is None:
            return counted(environment(), settings["job"])
        settings.update(timeouts=TIMEOUTS, min_replicas=1)
        return environment(self._standalone.variables)

    def _samples(self, samples: int | None, accumulation: int | None) -> int:
        """Of a replica in a step."""
        ranks = self.layout.batch_ranks
        if accumulation is not None and accumulation < 1:
            raise ConfigError(f"accumulation is {accumulation}: it must be at least 1")
        if accumulation is not None and accumulation > 1 and isinstance(self._feed, SourceFeed):
            raise ConfigError("a source gives one batch for a step: use step.batches(of=), not accumulation=")
        if samples is None and not self._feed.batch:
            raise ConfigError("the data has no batch size: give a DataLoader, or samples_per_step=")
        if samples is None:
            samples = self._feed.batch * ranks * (accumulation or 1)
        elif accumulation is not None:
            self._feed.batch = self._feed.batch or max(1, samples // (ranks * accumulation))
            if samples != self._feed.batch * ranks * accumulation:
                raise ConfigError(
                    f"samples_per_step is {samples}, which is not {accumulation} microbatches of "
                    f"{self._feed.batch} on {ranks} ranks: change it, or leave accumulation out"
                )
        self.layout.check_batch(samples)
        return samples

    def _configured(self, samples: int, settings: dict[str, Any]) -> JobConfig:
        me, trainee, origin = self.me, self.trainee, Origin()
        if me.begin_with is not None:
            origin = begin_with(trainee, me.begin_with, me.position, me.ranks)
        settings = {"samples_per_step": samples, "origin": origin, "streams": len(origin.ledger), **settings}
        config = job_config(me, trainee, bucket_bytes(self._buffers) if self._weighted else [], settings)
        config = check(self._feed.configure(config, self.layout.batch_ranks))
        trainee.content.commit()
        trainee.address, trainee.samples_per_step = (me.replica, me.position), config.samples_per_step
        trainee.fixed_replicas = me.replicas * (config.divisor == "replicas" and config.batch == "elastic")
        trainee.square_norm = SquareNorm(trainee.groups, trainee.place, self.layout)
        return config

    def _name_initial_state(self, settings: dict[str, Any]) -> TorchShelf | None:
        """Complete ``config`` with the digest of the state. Returns the checkpoints that belong to it."""
        me, of_data = self.me, self.config.initial_digest
        if substitute := self._execution.state_digest:
            self.config = msgspec.structs.replace(self.config, initial_digest=substitute + of_data)
            return None

        def named() -> TorchShelf | None:
            of_state = "" if "initial_digest" in settings else state_digest(self.trainee)
            self.config = msgspec.structs.replace(self.config, initial_digest=of_state + of_data)
            if me.checkpoints is None:
                return None
            folder = folder_of(me.checkpoints, beginning(self.config).lineage)
            return TorchShelf(folder, self.trainee, me.position, me.ranks, f"{me.replica}-{me.life}")

        shelf = named()
        if shelf is None or not self._weighted or self._standalone is not None:
            return shelf
        return named() if adopt_initial_state(self.trainee, me, self.config.job, shelf) else shelf

    def _make_driver(self, shelf: TorchShelf | None) -> Driver:
        me, journal = self.me, None
        share = Share(me.replica, self.layout.batch_index, self.layout.batch_ranks)
        self._feed.open(self.config, share, me.checkpoints)
        if me.journals is not None:
            journal = me.journals / f"{me.replica}-{me.position}-{me.life}.log"
        settings = Settings(
            self.config, me.replica, me.position, me.life, me.store, me.token, me.interface,
            journal=journal, audit=self._audit, observe=me.observe,
        )  # fmt: skip
        driver = self._execution.driver(settings, shelf)
        if me.journals is not None and me.position == 0:
            fresh = me.journals / f"job.{me.replica}"  # all replicas write the same; nobody sees half of it
            fresh.write_bytes(msgspec.json.encode(driver.config))
            fresh.replace(me.journals / "job.json")
        return driver

    @property
    def step(self) -> int:
        """Updates that the state contains."""
        return self.driver.host.step

    @property
    def last_update(self) -> Update | None:
        """The newest one that this process has applied."""
        return self.trainee.last_update

    @property
    def is_main(self) -> bool:
        """After the loop: true at one rank of the job, for example to export the model."""
        leader = self.driver.rank.leader
        head = None if leader is None else leader.session.client.head
        trained_last = () if head is None else head.end.contributors
        return leader is not None and self.me.replica == (trained_last[0].replica if trained_last else 0)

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
        self._started, self._feed.until = True, until or 0
        self.driver.watchdog.paused = self._standalone is not None
        with closing(Guards(self.trainee)) as guards:
            for work in self._execution.works(self._works(until or 0)):
                yield from self._attempt(work, guards)
        self.driver.stop()
        self._failures.finished(self._name, self.step)
        self._close()

    @property
    def _name(self) -> str:
        return f"rank {self.me.replica}/{self.me.position} of {self.config.job}"

    def _attempt(self, work: Work, guards: Guards) -> Iterator[Step]:
        self._failures.working(self._name, work)
        with record_function("fthsdp.warm-up" if work.plan is None else "fthsdp.compute"):
            work.corpus_digest = self._feed.digest(work.ranges) if self._audit else 0
            step = self._body.begin(work, self.config)
            with guards.watching(step):
                self._work = work
                try:
                    yield step
                except GeneratorExit:  # a break, or an exception in the body
                    if work.plan is not None:
                        self.driver.pause(True, final=True)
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
        work, watchdog, began_s = self._work, self.driver.watchdog, time.monotonic()
        already, watchdog.paused = watchdog.paused, True
        in_round = work is not None and work.plan is not None and not already
        if in_round:
            self.driver.pause(True)
        try:
            with random_state_kept(self.trainee.device):
                yield
        finally:
            watchdog.paused = already
            if work is not None and in_round:
                work.began_s += time.monotonic() - began_s  # it has not computed slowly
                self.driver.pause(False)

    def _works(self, until: int) -> Iterator[Work]:
        if self._warm_up:
            yield self._warm_up_work()
        self.driver.start(until)
        works = self.driver.worker.works()
        while True:
            with record_function("fthsdp.wait"):
                work = next(works, None)
            if work is None:
                return
            yield work

    def _warm_up_work(self) -> Work:
        """What this replica would train if it were alone, into gradients that nobody asks for."""
        c, begins, replica = self.config, beginning(self.config), self.me.replica
        ranges = assign(begins.ledger, [replica], c.replicas, c.samples_per_step, c.max_stream_lag)[replica]
        grads = [self.trainee.place.take(size) for size in c.ftar.buckets]
        return Work(begins.lineage, begins.step, ranges, 0, grads, lambda work, bucket, event: None)


def _checked(hooks: UpdateHooks, max_norm: float) -> UpdateHooks:
    for name, hook in zip(("lr", "before_update", "after_update"), hooks, strict=True):
        if hook is not None and not callable(hook):
            raise ConfigError(f"{name} is {hook!r}: it must be a function")
    if max_norm and not max_norm > 0:
        raise ConfigError(f"max_norm is {max_norm}: it must be positive, or 0 for no clipping")
    return hooks
