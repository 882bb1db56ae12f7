"""Makes a Trainer's process a member of the job: builds its configuration, initial state and driver.

The class here runs one position. ``shrink`` has subclasses for replicas that may shrink or have shrunk.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import msgspec
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.profiler import record_function

from ftruntime.checkpoints import folder_of
from ftruntime.checkpoints.catalogue import durable
from ftruntime.driver import Driver, Settings, Work
from ftruntime.protocol.config import JobConfig, Origin, check
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ledger import assign
from ftruntime.protocol.plan import beginning
from ftruntime.seams import Ranges

from .arguments import check_agrees
from .checkpoints.dcp_storage import TorchShelf
from .checkpoints.initial_state import adopt_initial_state
from .checkpoints.restore import begin_with
from .configure import job_config, state_digest
from .execution import Execution
from .feeds import Feed, Share
from .feeds.source import SourceFeed
from .loop.body import Body
from .loop.forms import LoopForm
from .membership.environment import Environment
from .model.layout import ReplicaLayout
from .state.buffers import Buffers
from .state.norms import SquareNorm
from .state.optimizers import Optimizers
from .state.trainee import TorchTrainee
from .update import UpdateHooks


class Script(NamedTuple):
    """Holds the arguments that a script gave its Trainer. ``settings`` are those for the ``JobConfig``."""

    model: nn.Module
    optimizers: Optimizers
    mesh: DeviceMesh | None
    layout: ReplicaLayout
    feed: Feed
    buffers: Buffers
    hooks: UpdateHooks
    settings: dict[str, Any]
    samples_per_step: int | None
    accumulation: int | None
    max_norm: float
    form: LoopForm
    warm_up: bool
    offload: bool
    audit: bool
    standalone: bool


class RankProcess:
    """Runs one rank of a replica. All ranks construct it and call its methods together. Raises ConfigError.

    updated, hooks:  the module and hooks from which the Trainer builds the trainee for ``prepare``
    drivers:         one driver for each position that this process runs, the lowest position first
    """

    body: Body
    config: JobConfig
    drivers: list[Driver]

    def __init__(self, me: Environment, script: Script) -> None:
        self._me = me
        self._script = script
        self._layout = script.layout
        self._feed = script.feed
        self.updated = script.model
        self.hooks = script.hooks
        self.audit = script.audit

    def prepare(self, trainee: TorchTrainee, execution: type[Execution]) -> None:
        """Create ``body``, ``config`` and ``drivers`` for ``trainee``."""
        me = self._me
        script = self._script
        self.trainee = trainee
        self.body = Body(trainee, self._layout, self._feed, script.form)
        self.config = self._configured(self._samples(script.samples_per_step, script.accumulation))
        self._data_digest = self.config.initial_digest
        self._tell_trainee()
        trainee.square_norm = SquareNorm(trainee.groups, trainee.place, self._layout)
        self._execution = execution(me, trainee, self.config)
        self.audit |= self._execution.audit
        shelf = self._name_initial_state(script.settings)
        self._open_feed(self.config)
        self.drivers = [self._execution.driver(self._settings(self.config, me.position), shelf)]
        if me.journals is not None and me.position == 0:
            durable(me.journals / "job.json", msgspec.json.encode(self.drivers[0].config))

    def _samples(self, samples: int | None, accumulation: int | None) -> int:
        """Return the number of samples that a replica trains in a step."""
        ranks = self._layout.batch_ranks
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
        if accumulation is not None:
            origin = f"accumulation={accumulation}, which makes {samples} samples"
            check_agrees(self._script.settings, "samples_per_step", samples, origin)
        self._layout.check_batch(samples)
        return samples

    def _configured(self, samples: int) -> JobConfig:
        me = self._me
        trainee = self.trainee
        script = self._script
        origin = Origin()
        if me.begin_with is not None:
            origin = begin_with(trainee, me.begin_with, me.position, me.ranks)
        settings = {"samples_per_step": samples, "origin": origin, "streams": len(origin.ledger)}
        totals = script.form.totals.bucket_bytes if script.form.totals else []
        config = job_config(me, trainee, totals, settings | script.settings)
        config = check(self._feed.configure(config, self._layout.batch_ranks))
        trainee.content.commit()
        return config

    def _tell_trainee(self) -> None:
        me = self._me
        trainee = self.trainee
        config = self.config
        trainee.address = (me.replica, me.position)
        trainee.samples_per_step = config.samples_per_step
        trainee.fixed_replicas = me.replicas * (config.divisor == "replicas" and config.batch == "elastic")

    def _name_initial_state(self, settings: dict[str, Any]) -> TorchShelf | None:
        """Add the digest of the initial state to ``config``, and return the job's checkpoint storage, if
        any."""
        me = self._me
        of_data = self.config.initial_digest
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
        if shelf is None or not self._script.form.adopts_state or self._script.standalone:
            return shelf
        return named() if adopt_initial_state(self.trainee, me, self.config.job, shelf) else shelf

    def _open_feed(self, config: JobConfig) -> None:
        share = Share(self._me.replica, self._layout.batch_index, self._layout.batch_ranks)
        self._feed.open(config, share, self._me.checkpoints)

    def _settings(self, config: JobConfig, position: int) -> Settings:
        me = self._me
        journal = None if me.journals is None else me.journals / f"{me.replica}-{position}-{me.life}.log"
        return Settings(
            config,
            me.replica,
            position,
            me.life,
            me.store,
            me.token,
            me.interface,
            journal=journal,
            audit=self.audit,
            observe=me.observe,
        )

    def works(self, until: int) -> Iterator[Work]:
        """Yield the warm-up, then join the job, and yield the work that the job assigns to this process."""
        return self._execution.works(self._works(until))

    def _works(self, until: int) -> Iterator[Work]:
        yield from self._before_joining(until)
        for driver in self.drivers:  # the first one gets SIGTERM, which only a leader acts on
            driver.start(until)
        works = self._ordered()
        while True:
            with record_function("fthsdp.wait"):
                work = next(works, None)
            if work is None:
                return
            yield work

    def _ordered(self) -> Iterator[Work]:
        return self.drivers[0].worker.works()

    def _before_joining(self, until: int) -> Iterator[Work]:
        if self._script.warm_up:
            yield self._warm_up_work(self.config, self._first_ranges(self.config.samples_per_step))

    def _first_ranges(self, samples: int) -> Ranges:
        """Return the samples that this replica would train first if it were alone."""
        c = self.config
        replica = self._me.replica
        return assign(beginning(c).ledger, [replica], c.replicas, samples, c.max_stream_lag)[replica]

    def _warm_up_work(self, config: JobConfig, ranges: Ranges) -> Work:
        begins = beginning(config)
        grads = [self.trainee.place.take(size) for size in config.ftar.buckets]
        return Work(begins.lineage, begins.step, ranges, 0, grads, lambda work, bucket, event: None)

    def pause(self, paused: bool, final: bool = False) -> None:
        for driver in self.drivers:
            driver.pause(paused, final)

    def pause_watchdogs(self, paused: bool) -> None:
        for driver in self.drivers:
            driver.watchdog.paused = paused

    def stop(self) -> None:
        """Shut the drivers down after the last step."""
        for driver in self.drivers:
            driver.stop()

    def is_main(self) -> bool:
        """See ``Trainer.is_main``."""
        leader = self.drivers[0].rank.leader
        head = None if leader is None else leader.session.client.head
        trained_last = () if head is None else head.end.contributors
        return leader is not None and self._me.replica == (trained_last[0].replica if trained_last else 0)
