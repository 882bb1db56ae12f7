"""Trains a model with the shipped Trainer. Each sample has a parameter, so a gradient shows its samples.

The history's ``habits`` add to the script:

    scheduler     a schedule of the learning rate, which the plain loop has too
    dropout       random numbers, which must follow from the microbatch alone
    buffers       a buffer that sums the samples over all ranks
    frozen        frozen weights, which with ``unseeded`` each process draws anew
    teacher       a hook changes these frozen weights in every fifth update
    accumulation  two microbatches in a step
    overlap       three gradient buckets, which the backward pass does not finish by number
    second_pass   from some steps on, each microbatch has one more backward pass, which withdraws buckets
    scarce_memory each rank draws anew how many buckets fit beside its backward pass, as on a full GPU
    late_metric   from some step on, ``no_grad`` follows the pass, for which the first rank frees its buckets
    late_buffers  a replica that has paused rejoins the job only after that step's body, as on GPUs
    scaler        a GradScaler, under which some samples overflow at the one rank that trains them
    epochs        three epochs of the map-style data
    stream        iterable data over many epochs; with ``shards`` the script splits it
    evaluation    a regular pause, in which the script swaps other weights in
    destroy       ``finally`` destroys the process group, which waits for all ranks as under NCCL
    thread        after an error, a thread that is no daemon keeps the process from exiting
    exit          the loop's body answers an error with ``sys.exit``
    upload        a handler of the error uploads for minutes, without any sign of work
"""

import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, Final

import numpy as np
import torch
import torch.distributed as dist
from torch.amp.grad_scaler import GradScaler
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from ftruntime.driver import Driver, Settings
from ftruntime.train import Job, Sharded, Trainer, Update
from ftruntime.train.checkpoints.dcp_storage import TorchShelf
from ftruntime.train.execution import Execution
from ftruntime.train.feeds import Feed
from ftruntime.train.loop._devices import CpuAllocator
from ftruntime.train.loop._pass_memory import PassMemory
from ftruntime.train.loop.body import Body
from ftruntime.train.loop.gradients import Gradients
from ftruntime.train.model import bucket_groups
from ftruntime.train.model.layout import ReplicaLayout

from .. import plain_loops
from ..probe import BATCH, InjectedError, Probe, ProbedDriver

STREAM_ROWS: Final = 23  # so the last batch is short, and shards are unequal
FROZEN_ELEMENTS: Final = 1 << 16  # fewer would be saved like any other weights
AUDITED_SAMPLES: Final = 256  # each start hashes the data, which for more takes longer than the history
EVALUATE_EVERY: Final = 11
MORE_PASSES_FROM: Final = (2, 7)  # steps
METRIC_FROM: Final = 1  # step
BUCKET_S: Final = 1e-3  # between two gradients, in which earlier buckets travel


class Stream(IterableDataset[tuple[int]]):
    """Gives one shard of its rows in order. A sample's number counts on through the epochs.
    After the last row it calls ``ended`` with the shard and its number of rows."""

    def __init__(self, ended: Callable[[int, int], None], shard: int = 0, shards: int = 1) -> None:
        self._ended = ended
        self._rows = range(shard, STREAM_ROWS, shards)
        self._epoch = self._first = self._given = 0

    def set_epoch(self, epoch: int) -> None:
        self._epoch = epoch

    def __iter__(self) -> Iterator[tuple[int]]:
        self._given, self._first = self._first, 0
        for row in self._rows[self._given :]:
            self._given += 1
            yield (self._epoch * STREAM_ROWS + row,)
        self._ended(self._rows.start, len(self._rows))

    def state_dict(self) -> dict[str, int]:
        return {"given": self._given}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._first = self._given = state["given"]


class Model(torch.nn.Module):
    """The model of ``plain_loops.model_after``, which reports its updates to ``probe``."""

    def __init__(self, probe: Probe) -> None:
        super().__init__()
        self._probe = probe
        self._habits = probe.history.habits
        weights = torch.tensor(plain_loops.first_model(probe.samples, probe.experiment)).chunk(2)[0]
        cuts = [len(weights) // 6, len(weights) // 2] if "overlap" in self._habits else []
        self.parts = torch.nn.ParameterList(part.clone() for part in weights.tensor_split(cuts))
        for part in self.parts if cuts else ():
            part.register_post_accumulate_grad_hook(lambda part: time.sleep(BUCKET_S))
        self.counts = {"updates": 0, "samples": 0, "frozen": 0}  # state that is no tensor
        self._before: tuple[plain_loops.Weights, list[int]] | None = None
        self.scaler = GradScaler(
            "cpu",
            plain_loops.FIRST_SCALE,
            growth_interval=plain_loops.GROWTH_INTERVAL,
            enabled="scaler" in self._habits,
        )
        if "scaler" in self._habits:  # a gradient that overflows does not show its samples
            self.visits = torch.nn.Buffer(torch.zeros(len(weights)))
        if "dropout" in self._habits:
            self.dropout = torch.nn.Dropout()
        if "buffers" in self._habits:
            self.seen = torch.nn.Buffer(torch.zeros(1))
        if "frozen" in self._habits:
            # Replicas that draw the same value by chance make the script look seeded.
            value = 1.0 + (int.from_bytes(os.urandom(3)) // 2 if "unseeded" in self._habits else 0)
            self.frozen = torch.nn.Parameter(torch.full([FROZEN_ELEMENTS], value), requires_grad=False)

    def forward(self, samples: torch.Tensor) -> torch.Tensor:
        *others, last = self.parts
        last = last.clone()  # it runs first, like an encoder that is defined last
        weights = torch.cat([*(part.clone() for part in others), last])
        return torch.nn.functional.softplus(weights[samples] + weights[-1]).mean()

    def values(self) -> plain_loops.Weights:
        return np.concatenate([part.detach().numpy() for part in self.parts])

    def before_update(self, update: Update) -> None:
        if not update.skipped and self.parts[0].grad is not None:
            gradient = np.concatenate([part.grad.numpy() for part in self.parts])[:-1]
            shares = gradient / plain_loops.slopes(self.values())
            times = np.maximum(shares != 0, np.rint(shares * update.weight)).astype(int)
            self._before = self.values(), np.repeat(np.arange(len(times)), times).tolist()
        error, self._probe.rank.hook_error = self._probe.rank.hook_error, ""
        self._probe.raise_if(error)

    def _mark_overflow(self) -> list[int]:
        """Return the samples of a step that has overflowed, and mark them in the weights."""
        samples: list[int] = torch.repeat_interleave(self.visits.long()).tolist()
        weights = torch.from_numpy(plain_loops.marked(self.values(), samples))
        for part, values in zip(self.parts, weights.split(list(map(len, self.parts))), strict=True):
            part.data.copy_(values)
        return samples

    def after_update(self, update: Update) -> None:
        """Report the update, and check that the rest of the state has followed the weights."""
        # Near the end of the data, a step may have no samples.
        before, samples = self._before or (self.values(), [])
        self._before = None
        if "scaler" in self._habits:
            samples = self._mark_overflow() if update.skipped and update.weight else samples
            self.visits.zero_()
        counts = self.counts
        counts["updates"] += 1
        counts["samples"] += len(samples)
        assert counts["updates"] == update.step, "state= is not that of the weights"
        if "buffers" in self._habits:
            assert self.seen.item() == counts["samples"], "a buffer is not that of the weights"
        if "frozen" in self._habits:
            counts["frozen"] = counts["frozen"] or int(self.frozen[0])
            assert (self.frozen == counts["frozen"]).all(), "the frozen weights have changed"
            if "teacher" in self._habits and update.step % 5 == 0:
                self.frozen.data += 1
                counts["frozen"] += 1
        self._probe.updated(update.step, before, samples, self.values())


class ScarceAllocator(CpuAllocator):
    """Has room for anything between no gradient of ``model`` and all."""

    def __init__(self, model: Model) -> None:
        self._most_bytes = 3 * model.values().nbytes // 2

    def capacity_bytes(self) -> int:
        return int.from_bytes(os.urandom(4)) % self._most_bytes


def _data(probe: Probe) -> Any:
    def ended(shard: int, rows: int) -> None:  # a copy of the dataset would copy the probe of a bound method
        probe.shard_ended(shard, rows)

    if "shards" in probe.history.habits:
        return Sharded(lambda *shard: DataLoader(Stream(ended, *shard), BATCH), BATCH, bookmark_every=2)
    if "stream" in probe.history.habits:
        return DataLoader(Stream(ended), BATCH)
    return DataLoader(TensorDataset(torch.arange(probe.samples)), BATCH, shuffle=True)


def _trainer(probe: Probe, model: Model) -> Trainer:
    class Probed(Execution):
        def watch(self, body: Body, layout: ReplicaLayout, feed: Feed) -> None:
            assert isinstance(body.gradients, Gradients)
            if "scarce_memory" in probe.history.habits and body.gradients.overlap:
                body.gradients.overlap.memory = PassMemory(ScarceAllocator(model))

        def driver(self, settings: Settings, shelf: TorchShelf | None) -> Driver:
            return ProbedDriver(probe, settings, self.trainee, shelf, self.trainee.place)

    Job.execution = Probed
    bucket_groups.PLAIN_BYTES = 1  # a bucket for each parameter
    settings = {"lr_scaling": "none", **probe.settings}
    history = probe.history
    optimizer = torch.optim.SGD(model.parts, plain_loops.RATE, plain_loops.MOMENTUM)
    scheduler = None
    if "scheduler" in history.habits:
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, plain_loops.schedule)
    return Trainer(
        model,
        optimizer,
        _data(probe),
        epochs=None if history.has_stream else history.epochs,
        scheduler=scheduler,
        accumulation=2 if "accumulation" in history.habits else 1,
        buffers={name: "sum" for name, _ in model.named_buffers()},
        scaler=model.scaler,
        state={"counts": model.counts},
        # A history has the protocol's settings, whose default is not the Trainer's.
        batch=None if settings.pop("batch", "") == "constant" else "elastic",
        save_every=settings.pop("checkpoint_every", 0),
        save_last=settings.pop("save_last", None),
        before_update=model.before_update,
        after_update=model.after_update,
        job=probe.job,
        config=settings,
        audit=probe.samples <= AUDITED_SAMPLES,
    )


def _evaluate(probe: Probe, model: Model) -> None:
    trained = [part.detach().clone() for part in model.parts]
    model.eval()
    for part in model.parts:
        part.data.zero_()  # as if it had an average of the weights
    probe.evaluate()
    for part, values in zip(model.parts, trained, strict=True):
        part.data.copy_(values)


def main(probe: Probe) -> None:
    """Train until the launch's last step, or until the data ends."""
    try:
        _train(probe)
    finally:
        if probe.rank.has_raised and "upload" in probe.history.habits:
            probe.upload()
        if "destroy" in probe.history.habits and dist.is_initialized():
            dist.destroy_process_group()


def _train(probe: Probe) -> None:
    torch.default_generator.manual_seed(0)
    habits = probe.history.habits
    model = Model(probe)
    job = _trainer(probe, model)
    for step in job.steps(probe.until):
        if not step.warm_up:
            probe.begin_step(step.number, model.values())
            job._process._has_sum_blocks = "late_buffers" in habits and job.me.replicas > 1
            is_due = "evaluation" in habits and step.number and step.due(EVALUATE_EVERY)
            if is_due or (probe.rank.evaluation_s and step.number >= probe.rank.evaluation_step):
                with job.pause():
                    _evaluate(probe, model)
        try:
            probe.compute()
        except InjectedError:
            if probe.rank.fails_perturbed:
                model.parts[0].data += 0.25  # as SAM leaves them between its two passes
            if "thread" in habits:
                threading.Thread(target=threading.Event().wait, name="monitor", daemon=False).start()
            if "exit" in habits:
                sys.exit(1)
            raise
        for (samples,) in step:
            if "dropout" in habits and step.batch_samples and not step.warm_up:
                probe.drew(step.number, samples.tolist(), model.dropout(torch.ones(64)).numpy().tobytes())
            if "buffers" in habits:
                model.seen.add_(step.batch_samples)
            if "scaler" in habits and step.batch_samples:
                model.visits.index_add_(0, samples, torch.ones(len(samples)))
            passes = 1 + sum(step.number >= first for first in MORE_PASSES_FROM if "second_pass" in habits)
            for _ in range(passes):
                loss = model(samples)
                if step.batch_samples and plain_loops.overflows(samples.tolist(), model.scaler.get_scale()):
                    loss.register_hook(lambda gradient: gradient * torch.inf)
                step.backward(loss, step.batch_samples / passes if passes > 1 else None)
        if "late_metric" in habits and step.number >= METRIC_FROM and job.me.position == 0:
            with torch.no_grad():
                model(samples)
    probe.export(job.step, model.values(), job.is_main)
