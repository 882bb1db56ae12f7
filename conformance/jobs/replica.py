"""Lets tests make a job compute gradients, apply updates and load states in any order, as a driver may."""

from collections.abc import Callable
from contextlib import closing
from typing import Any, NamedTuple

import torch
from torch import Tensor

from conformance.broken import Misuse
from ftruntime.driver.worker import Purpose, Work
from ftruntime.protocol.ids import MemberId
from ftruntime.protocol.ledger import SampleRange
from ftruntime.protocol.plan import Base, Durations, Kind, Plan
from ftruntime.train.checkpoints.restore import copy_of
from ftruntime.train.job import Job
from ftruntime.train.loop.interrupts import Interrupts
from ftruntime.train.model.replica_collectives import gathered


class Snapshot(NamedTuple):
    """A copy of a rank's state: all of its bytes, and those of each part by name."""

    whole: Any
    parts: dict[str, bytes]


class Replica:
    """Drives this rank of a job by hand, without a store. ``make`` returns the job and its *body*: a function
    that runs the training loop's body for one step."""

    def __init__(self, make: Callable[[], tuple[Job, Callable[[Any], object]]]) -> None:
        made = make()
        if not (isinstance(made, tuple) and len(made) == 2 and isinstance(made[0], Job)):
            raise Misuse("make() must return a new Job, and a function of a step that is its loop's body")
        self._job, self._body = made
        self._job._interrupts = Interrupts(is_on=False)  # which its own loop would make
        self._trainee = self._job.trainee
        self._samples = self._job.config.samples_per_step

    def _plan(self, step: int, batches: int = 1) -> Plan:
        """Return a plan for one round at ``step`` that has ``batches`` times the usual number of samples."""
        start = step * self._samples
        ranges = (SampleRange(0, start, batches * self._samples),)
        return Plan(
            round=step + 1,
            kind=Kind.TRAIN,
            base=Base(step, f"{step:032x}", (start,)),
            contributors=(MemberId(0, 1),),
            ranges=(ranges,),
            catchers=(),
            divisor=batches * self._samples,
            lr_factor=1.0,
            durations=Durations(close_after=1.0),
        )

    def attempt(self, step: int, batches: int = 1) -> list[Any]:
        """Run the training loop's body for ``step``, and return the gradient buckets that it has filled."""
        plan = self._plan(step, batches)
        buckets = [self._trainee.place.take(size) for size in self._job.config.ftar.buckets]
        work = Work(plan.base.lineage, step, plan.ranges[0], plan.round, buckets, lambda *ready: None)
        work.purpose, work.plan = Purpose.STEP, plan
        with closing(self._job._make_guards()) as guards:
            for attempt in self._job._attempt(work, guards):
                self._body(attempt)
        return list(work.grads)

    def gradient(self, buckets: list[Any]) -> Tensor:
        """Return the gradient in ``buckets`` as one vector on the host."""
        blocks = [self._trainee.place.fetch(block) for block in buckets[: len(self._trainee.groups)]]
        return torch.cat([torch.from_numpy(block).view(torch.float32) for block in blocks])

    def apply(self, step: int, buckets: list[Any]) -> None:
        if self._trainee.in_place:  # the update overwrites them, and tests use them again
            buckets = [block.clone() for block in buckets]
        square_norm = sum(gathered(self._trainee.square_norm(buckets)))
        self._trainee.apply(buckets, self._plan(step), [square_norm])

    def snapshot(self) -> Snapshot:
        fetch = self._trainee.place.fetch
        return Snapshot(copy_of(self._trainee), {n: bytes(fetch(v)) for n, v in self._trainee.compared()})

    def install(self, snapshot: Snapshot) -> None:
        self._trainee.place.load(self._trainee.state(), snapshot.whole)
        self._trainee.installed()

    def close(self) -> None:
        self._job._release()
