"""Collects gradients that a framework has computed and reduced itself, and hands in by ``step.submit``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor, nn

from ftruntime.driver import Work
from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model.bucket_groups import Group
from ftruntime.train.model.layout import ReplicaLayout
from ftruntime.train.model.shards import Shards

from .forms import DataForm
from .gradients import Gradients
from .loss_scale import Number, copy_scaled


class SubmittedGradients(Gradients):
    """Copies submitted gradients into their buckets. Buckets leave in order, each as soon as it is full."""

    def _prepare(self, model: nn.Module, groups: Sequence[Group], layout: ReplicaLayout) -> None:
        assert isinstance(model, Shards)
        names = {shard: name for name, shard in model.trained.items()}
        self._places = {
            names[piece.param]: (bucket, piece)
            for bucket, group in enumerate(groups)
            for piece in group.pieces
        }

    def begin(self, work: Work) -> None:
        super().begin(work)
        self._missing = set(self._places)
        self._lacking = [len(group.pieces) for group in self._groups]  # how many shards each bucket lacks

    def backward(self, *unused: Any, **more: Any) -> None:
        raise ConfigError("step.backward is for a Trainer: run backward, then step.record and step.submit")

    def submit(self, gradients: Mapping[str, Tensor | None], scale: Number) -> None:
        """See ``Step.submit``."""
        work = self._work
        if work is None:
            raise ConfigError("step.submit is called after its step: call it in the loop's body")
        for name, gradient in gradients.items():
            if name not in self._missing:
                why = "was submitted before in this step" if name in self._places else "is not in the job"
                raise ConfigError(f"shard {name} {why}: submit each of the job's shards once")
            bucket, (shard, start, numel) = self._places[name]
            target = self._floats(work, bucket)[start : start + numel]
            if gradient is None:
                target.zero_()
            elif gradient.shape == shard.shape:
                copy_scaled(target.view(shard.shape), gradient.detach(), scale)
                target[:1].add_(0.0)  # or negative zeros would mark the shard as unused
            else:
                raise ConfigError(
                    f"the gradient of shard {name} has shape {list(gradient.shape)}: give this rank's part, "
                    f"of shape {list(shard.shape)}"
                )
            self._missing.remove(name)
            self._lacking[bucket] -= 1
        self._send_full(work)

    def _send_full(self, work: Work) -> None:
        for bucket in range(len(self._sent), self.buckets):
            if self._lacking[bucket]:
                return
            used = sum(piece.numel for piece in self._groups[bucket].pieces)
            self._floats(work, bucket)[used:].zero_()
            self._send(work, bucket)

    def complete(self, work: Work) -> None:
        """Raise ConfigError unless all gradients were submitted."""
        if self._missing:
            raise ConfigError(
                f"the step has no gradient for {len(self._missing)} shards, such as {min(self._missing)}: "
                "give them to step.submit, with None for zeros"
            )
        for _, shard, _ in self._params:
            shard.grad = None  # it may be the framework's own buffer, which the update must not overwrite
        self._work = None
        self._first_step = False


class SubmittedForm(DataForm):
    """The form in which the script records its losses and submits their gradients."""

    collector: type[Gradients] = SubmittedGradients
