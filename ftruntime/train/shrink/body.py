"""Runs a training step in a replica that has lost GPUs. Parameters are resharded from the full-size layout to
the smaller mesh before the step, and gradients are resharded back after it."""

import copy
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from ftruntime.driver import Work
from ftruntime.driver.joint_worker import JointWork
from ftruntime.protocol.batch import sample_count
from ftruntime.protocol.config import JobConfig
from ftruntime.protocol.errors import ConfigError
from ftruntime.seams import Ranges
from ftruntime.train._torch_patches import before_backward
from ftruntime.train.feeds import Batch
from ftruntime.train.feeds.source import SourceFeed
from ftruntime.train.loop.body import Body
from ftruntime.train.loop.loss_graphs import has_coarse_nodes
from ftruntime.train.loop.step import Step
from ftruntime.train.membership.failure_report import LayoutError
from ftruntime.train.model.bucket_groups import Group, groups_of
from ftruntime.train.start_up import Script
from ftruntime.train.state.trainee import TorchTrainee

from .equivalence import (
    FLOAT32_TOLERANCE,
    TOLERANCE,
    check_gradients,
    gradient_shards,
    named_parameters,
    probed,
    typical_sizes,
)
from .model_link import ModelLink


class ShrunkBody(Body):
    """Runs training steps in a replica that has lost GPUs, for all positions that this process covers. The
    remaining ranks divide a full-size replica's microbatches among them, and use the same random seeds."""

    def __init__(self, trainee: TorchTrainee, script: Script, link: ModelLink) -> None:
        self._script = script
        self._link = link
        self._whole = link.masters.whole
        super().__init__(trainee, script.layout, script.feed, script.form)
        self._params = named_parameters(self.model)
        self._sizes = [*(4 * group.elements for group in self.groups), *trainee.more_bucket_bytes]

    def _computed(self) -> tuple[nn.Module, list[Group]]:
        return self._script.model, groups_of(self._script.model)

    def begin(self, work: Work, config: JobConfig) -> Step:
        self._link.refresh_model()
        self._versions = [param._version for param in self._params.values()]
        work.grads = [self._trainee.place.take(size) for size in self._sizes]
        return super().begin(work, config)

    @contextmanager
    def attesting(self, work: Work, step: Step) -> Iterator[None]:
        """Wrap the run of ``step``. In the warm-up of a padded model, also note its precision."""
        self._coarse: list[bool] = []
        is_noted = self._link.is_padded and not work.is_ordered
        noting = before_backward(lambda root: self._coarse.append(has_coarse_nodes(root)))
        with super().attesting(work, step), noting if is_noted else nullcontext():
            yield

    def after_pause(self) -> None:
        """Reload the model's parameters from the optimizer's copies, undoing changes made in
        ``job.pause()``."""
        super().after_pause()
        self._link.masters_changed(frozen_too=True)
        self._link.refresh_model()
        self._versions = [param._version for param in self._params.values()]

    def _batches(self, work: Work) -> list[Batch]:
        """Return this rank's microbatches. If it has fewer than other ranks, append a dummy batch so that
        their collectives match."""
        batches = super()._batches(work)
        short = len(batches) * self._feed.batch * self._layout.batch_ranks < sample_count(work.ranges)
        if short and not isinstance(self._feed, SourceFeed):
            batches.append(Batch(copy.deepcopy(batches[-1].content), 0, batches[-1].epoch))
        return batches

    def _accumulation(self, work: Work, config: JobConfig) -> int:
        return config.samples_per_step // (self._feed.batch * self._whole.batch_ranks)

    def _seed_keys(self, ranges: Ranges) -> list[tuple[int, int, int]]:
        batch = self._feed.batch
        size = self._feed.batch * self._whole.batch_ranks
        offsets = [(r, at) for r in ranges for at in range(0, r.count, batch)]
        own = offsets[self._layout.batch_index :: self._layout.batch_ranks]
        return [(at % size // batch, r.stream, r.start + at - at % size) for r, at in own]

    def complete(self, work: Work, step: Step) -> None:
        """Reshard the gradients into the buckets of each position that this process runs, and pass them to
        the drivers. Raises ConfigError if the script changed a parameter, or if the warm-up's gradients
        differ from those of a replica with all its GPUs."""
        assert isinstance(work, JointWork)
        super().complete(work, step)
        place = self._trainee.place
        masters = self._link.masters
        computed = gradient_shards(self.groups, work.grads, place)
        wanted = dict[Tensor, Tensor]()
        self._check(work, computed)
        for position, part in zip(masters.positions, work.parts, strict=True):
            self._fill_rest(masters.buckets[position], part.grads, work.grads[len(self.groups) :])
            wanted |= gradient_shards(masters.buckets[position], part.grads, place)
        self._link.move_gradients(computed, wanted)
        work.grads = []
        moved = place.mark()
        for param in self._params.values():
            param.grad = None
        for part in work.parts:
            part.began_s = work.began_s
            part.waited_s = work.waited_s
            part.corpus_digest = work.corpus_digest
            part.fed = work.fed
            for bucket in range(len(part.grads)):
                part.ready(bucket, moved)

    def _fill_rest(self, groups: Sequence[Group], blocks: Sequence[Any], totals: Sequence[Any]) -> None:
        """Zero the gradient buckets in ``blocks`` that have padding, which would count in the norm. Copy
        ``totals``, the step's summed loss and metrics, into the buckets after the gradients."""
        tensor = self._trainee.place.tensor
        for group, block in zip(groups, blocks, strict=False):
            if sum(piece.numel for piece in group.pieces) < group.elements:
                tensor(block).view(torch.float32).zero_()
        for block, total in zip(blocks[len(groups) :], totals, strict=True):
            tensor(block).copy_(tensor(total))

    def _check(self, work: Work, computed: dict[Tensor, Tensor]) -> None:
        for (name, param), version in zip(self._params.items(), self._versions, strict=True):
            if param._version != version:
                raise ConfigError(f"the script changed parameter {name} outside an update: remove that line")
        if not work.is_ordered and self._whole.probe is not None:
            self._compare([computed.get(p) for p in self._params.values()], self._whole.probe.gradients)

    def _compare(self, shards: list[Tensor | None], expected: list[list[float]]) -> None:
        """Raise ConfigError unless the gradients ``shards`` match the samples of a whole replica's. With
        padding it is a LayoutError, after which the launcher tries a size that needs none."""
        link = self._link
        for number, shard in enumerate(shards):
            for region in () if shard is None else link.padding_in(number, shard):
                region.zero_()
        found = probed(shards, link.shardings, self._layout, self._whole.shardings)
        typical = typical_sizes(shards, self._layout)
        tolerance = TOLERANCE if any(self._coarse) or not self._coarse else FLOAT32_TOLERANCE
        try:
            check_gradients(self._params, expected, found, typical, tolerance)
        except ConfigError as error:
            if link.is_padded:
                raise LayoutError(f"padded features may enter a norm or a softmax, since {error}") from None
            raise
        for (name, param), size in zip(self._params.items(), typical, strict=True):
            padding = link.paddings.get(param)
            if link.is_padded and padding and padding.dim == 1 and param.requires_grad and not size:
                raise LayoutError(f"the first gradient of {name} is zero, so its padding cannot be checked")
