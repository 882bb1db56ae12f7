"""Writes gradients into their buckets, and hands each full bucket to the driver."""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler

from ftruntime.driver import Work
from ftruntime.driver.compute_memory import ComputeMemory
from ftruntime.train.model.bucket_groups import Group, Piece, floats_of
from ftruntime.train.model.layout import ReplicaLayout
from ftruntime.train.state.named_losses import NamedLosses
from ftruntime.train.torch_internals import views_like

from ._devices import GradientStreams
from .loss_scale import Number, copy_scaled, is_one, multiply


@dataclass(eq=False)
class JobBuckets:
    """Describes this rank's buckets of gradients, for the whole job.

    count:          their number, which exceeds that of ``groups`` if named ``losses`` share parameters
    scaler:         the script's, whose scale is taken out of the gradients that enter the buckets
    has_one_scale:  whether all buckets of a step must have the same factor in ``Work.scales``, because they
                    serve as the reduced gradients of the only replica
    """

    groups: Sequence[Group]
    place: ComputeMemory
    layout: ReplicaLayout
    losses: NamedLosses | None
    scaler: GradScaler | None = None
    has_one_scale: bool = False

    def __post_init__(self) -> None:
        self.count = len(self.groups) + (len(self.losses.bucket_bytes) if self.losses else 0)
        device = torch.device("cpu" if self.place.on_cpu else self.place.device)
        self.gradient_streams = GradientStreams(device)

    def group(self, bucket: int) -> Group:
        return self.groups[bucket % len(self.groups)]

    def fill(self, flat: Tensor, gradients: Sequence[tuple[Piece, Tensor | None]], factor: Number) -> None:
        """Set the pieces of ``flat`` to their ``gradients`` times ``factor``."""
        pieces = []
        sources = []
        end = 0  # of the pieces that follow each other from the start
        for piece, gradient in gradients:
            if gradient is None:
                flat.narrow(0, piece.start, piece.numel).zero_()
            elif piece.numel:
                pieces.append(piece)
                sources.append(gradient)
                end += piece.numel if piece.start == end else 0
        if not sources:
            return
        if is_whole := end == flat.numel():
            targets = views_like(flat, sources)
        else:
            spans = (flat.narrow(0, start, numel) for _, start, numel in pieces)
            targets = list(map(Tensor.view_as, spans, sources))
        if flat.is_cpu and all(source.is_cpu for source in sources):  # one pass instead of two
            if not is_one(factor) and flat.dtype == torch.float32:  # or each call would convert it
                factor = torch.as_tensor(factor, dtype=flat.dtype, device=flat.device)
            for target, source in zip(targets, sources, strict=True):
                copy_scaled(target, source, factor)
        else:
            torch._foreach_copy_(targets, sources)
            if is_whole:
                multiply(flat, factor)
            elif not is_one(factor):
                torch._foreach_mul_(targets, factor)


class StepBuckets:
    """Holds the buckets of ``work`` during one run of the loop's body.

    sent:  the buckets that the driver has
    used:  the parameters for which this rank has given a gradient
    """

    def __init__(self, job: JobBuckets, work: Work) -> None:
        self.job = job
        self.work = work
        self.sent: set[int] = set()
        self.used: set[Tensor] = set()

    def floats(self, bucket: int) -> Tensor:
        """Return the numbers of ``bucket``. A GPU allocates it at the first call."""
        block = self.work.grads[bucket]
        if not isinstance(block, Tensor):
            block = self.job.place.tensor(block)
        return floats_of(block, self.job.group(bucket))

    def send(self, *buckets: int) -> None:
        """Report ``buckets`` with one event."""
        self.sent.update(buckets)
        event = self.job.place.mark() if buckets else None
        for bucket in sorted(buckets, reverse=True):  # the driver awaits the lowest, and takes all at once
            self.work.ready(bucket, event)

    @property
    def scales(self) -> dict[int, Number] | None:
        """``work.scales`` if ``param.grad`` is allowed to be a view of its bucket, and otherwise None.

        Such views avoid a second copy of all gradients on the GPU. The bucket must then keep FSDP's usual
        scale, so the weight is applied later. ``work.scales`` holds that pending factor for each bucket: the
        weight of the bucket's first backward pass.

        A script could modify a bucket through such a view, so no round may commit before that is checked. The
        bucket of loss totals (``totals.py``) ensures that: it is sent after the step's checks.
        """
        return self.work.scales

    def pending_scale(self, bucket: int, own: Number) -> Number:
        """Return the factor of ``bucket`` in ``scales``, which is ``own`` unless an earlier one applies."""
        scales = self.scales
        assert scales is not None
        return scales.setdefault(bucket, next(iter(scales.values()), own) if self.job.has_one_scale else own)
