"""Before and after the body of a training loop: from the driver's work to a step, and back to buckets."""

from __future__ import annotations

import copy
import zlib

from torch import nn

from ftruntime.driver import Work
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.plan import Plan
from ftruntime.seams import Ranges
from ftruntime.train.feeds import Batch, Feed
from ftruntime.train.model.bucket_groups import Group
from ftruntime.train.model.layout import ReplicaLayout
from ftruntime.train.state.buffers import Buffers
from ftruntime.train.state.seeds import seed_all, seed_torch
from ftruntime.train.state.totals import write_totals
from ftruntime.train.state.trainee import TorchTrainee

from .gather_waits import GatherWaits
from .gradients import Gradients
from .step import Step, WeightedStep


class Body:
    """``weighted``: the script reports losses and weights, and the sums have a bucket of totals."""

    def __init__(
        self, trainee: TorchTrainee, layout: ReplicaLayout, feed: Feed, buffers: Buffers, weighted: bool
    ) -> None:
        self._trainee = trainee
        self._layout = layout
        self._feed = feed
        self._buffers = buffers
        self._weighted = weighted
        self.model, self.groups = self._computed()
        self._gradients = Gradients(self.model, self.groups, trainee.place, layout)
        self._waits: GatherWaits | None = None
        self._for_second_pass: list[Batch] | None = None
        self._attempted = -1  # the step that the body last ran for

    def _computed(self) -> tuple[nn.Module, list[Group]]:
        """The module that the script runs, and its buckets."""
        return self._trainee.model, self._trainee.groups

    def begin(self, work: Work, config: JobConfig) -> Step:
        """Read the samples of ``work`` and seed the random generators. Raises SampleError, ConfigError."""
        self._gradients.begin(work)
        self._time_waits(work, config)
        warm_up = work.plan is None or work.discarded
        step = (self._weighted_step if self._weighted else self._step)(work, config, warm_up)
        if work.plan is not None and not warm_up:
            step.first_attempt = work.step != self._attempted
            self._attempted = work.step
            step.main_replica = work.plan.contributors[0].replica == self._trainee.address[0]
        return step

    def _time_waits(self, work: Work, config: JobConfig) -> None:
        """Only where ranks meet in nothing but FSDP's collectives. On an accelerator only if a node is to be
        replaced: events that take the time cannot be captured in a graph."""
        wanted = config.stragglers == "replace" or (
            config.stragglers != "ignore" and self._trainee.place.on_cpu
        )
        if wanted and 1 < self._layout.ranks == self._layout.batch_ranks:
            self._waits = self._waits or GatherWaits(self.model, self._trainee.device)
            work.waited_s = self._waits.begin()

    def _step(self, work: Work, config: JobConfig, warm_up: bool) -> Step:
        (batch,) = self._read(work)
        if batch.damaged or not batch.samples:
            raise ConfigError(
                f"step {work.step} is short of samples, which needs weights: give the source as data=, and "
                "write step.backward(loss)"
            )
        # Samples that are added to a step after a failure must not get the same numbers again.
        part = zlib.crc32(repr(work.ranges).encode()) if config.batch == "constant" else 0
        seed_torch(self._trainee.device, int(work.base[:15], 16) ^ part ^ self._layout.seed_offset)
        return Step(work.step, batch.content, self._gradients.set_last, warm_up)

    def _read(self, work: Work) -> list[Batch]:
        """Two passes share one read. The first gets a copy, since the script may change its batches."""
        kept = self._for_second_pass
        self._for_second_pass = None
        if work.repeated:
            self._for_second_pass = self._batches(work.ranges, work.plan)
            return copy.deepcopy(self._for_second_pass)
        return kept or self._batches(work.ranges, None if work.discarded else work.plan)

    def _batches(self, ranges: Ranges, plan: Plan | None) -> list[Batch]:
        return self._feed.batches(ranges, plan)

    def _seed_keys(self, ranges: Ranges) -> list[tuple[int, int, int]]:
        """Of each of this rank's microbatches."""
        size = self._feed.batch * self._layout.batch_ranks
        offset = self._layout.seed_offset
        return [(offset, r.stream, r.start + at) for r in ranges for at in range(0, r.count, size)]

    def _weighted_step(self, work: Work, config: JobConfig, warm_up: bool) -> Step:
        """A microbatch is seeded by its first sample: it gets the same numbers whoever trains it."""
        batches = self._read(work)
        device = self._trainee.device
        size = self._feed.batch * self._layout.batch_ranks
        keys = self._seed_keys(work.ranges)

        def seed(index: int) -> None:
            key = keys[index] if index < len(keys) else (self._layout.seed_offset, -work.step, index)
            seed_all(device, config.initial_digest, *key)

        seed(0)
        # Only in the first body: later the number of microbatches varies with the replicas that are there.
        usual = self._attempted < 0 and len(batches) * size == config.samples_per_step
        return WeightedStep(
            work.step,
            batches,
            self._gradients.set_last,
            warm_up,
            device,
            seed,
            self._buffers,
            len(batches) if usual else 1,
        )

    def complete(self, work: Work, step: Step) -> None:
        """Hand over the buckets that are left. Raises ConfigError."""
        tally = step.finish()
        place = self._trainee.place
        if self._waits is not None:
            self._waits.end()
        self._buffers.check()
        if tally is None and (name := self._buffers.changed()):
            raise ConfigError(
                f"the step changed buffer {name}, so replicas would differ: give the source as data= and "
                f'write step.backward(loss), or give buffers={{"{name}": "local"}} if it is a cache'
            )
        self._gradients.complete(work)
        if tally is not None:
            buckets = range(len(self.groups), len(work.grads))
            write_totals([place.tensor(work.grads[b]) for b in buckets], tally, self._buffers, self._layout)
            for bucket in buckets:
                work.ready(bucket, place.mark())
        self._trainee.gradients_are_there()
