"""Adds the gradients that FSDP has reduced within the replica to their buckets.

A bucket is sent to the other replicas during the step's last backward pass. That pass may reduce it several
times, as with a chunked loss or a layer that runs twice. So a process's first step counts the reductions, and
sends nothing early.
"""

from collections import Counter

import torch
from torch import Tensor

from ftruntime.driver.device.gradient_blocks import reserve_sums
from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model.fsdp import FsdpGroup
from ftruntime.train.state.named_losses import Loss

from ._buckets import StepBuckets
from ._gradient_checks import StepChecks
from .loss_scale import Number, add_scaled, copy_scaled


class FsdpReductions:
    """Takes FSDP's flat gradients of one step, on FSDP's all-reduce stream.

    expected:  after how many reductions in the last microbatch each bucket is full
    counts:    how many each has had there
    newest:    the latest flat gradient of each bucket that has had one. Its memory belongs to another
               stream, which could reuse it before this stream has read it. FSDP waits for this stream before
               it reduces the group again, and when the backward pass ends
    """

    def __init__(self, buckets: StepBuckets, checks: StepChecks, expected: Counter[int]) -> None:
        self._buckets = buckets
        self._checks = checks
        self._expected = expected
        self.counts = Counter[int]()
        self.newest: dict[int, Tensor] = {}
        self._norms: dict[int, Tensor] = {}  # of the unsent buckets in which ``param.grad`` lies
        self._changes: list[Tensor] = []  # whether such a norm had changed by the next pass

    def add(self, bucket: int, flat: Tensor, unit: Number, divisor: float, is_last: bool) -> None:
        """Add ``flat`` x ``unit`` to ``bucket``. Plain FSDP's gradient would be ``flat`` / ``divisor``."""
        buckets = self._buckets
        if bucket in buckets.sent:
            raise ConfigError(
                f"bucket {bucket} gets gradients while replicas sum it: call backward once in a step, or "
                "once for each batch of step.batches(of=...)"
            )
        total = buckets.floats(bucket)
        factor = unit
        if is_viewed := buckets.scales is not None:
            factor = unit / buckets.pending_scale(bucket, unit * divisor)
            if isinstance(sharded := buckets.job.group(bucket).module, FsdpGroup):
                sharded.use_as_gradient(total)
        self._compare_norm(bucket)
        if bucket in self.newest:
            add_scaled(total, flat, factor)
        else:
            copy_scaled(total, flat, factor)
        self.newest[bucket] = flat
        if is_last:
            self.counts[bucket] += 1
            if self.counts[bucket] == self._expected[bucket]:
                buckets.send(bucket)
            elif not buckets.work.is_ordered:  # the warm-up must reach the peak of a step that sends now
                reserve_sums(buckets.work.grads, bucket, None)
        if self._checks.reads_all and is_viewed and bucket not in buckets.sent:
            self._norms[bucket] = self._norm(bucket)

    def add_named(self, loss: Loss, bucket: int, flat: Tensor, unit: Number) -> None:
        """Add the parts of ``flat`` x ``unit`` that ``loss`` trains to that loss's copy of ``bucket``."""
        total = self._buckets.floats(loss.first_bucket + bucket)
        for param, start, numel in self._buckets.job.group(bucket).pieces:
            if param in loss.params:
                add_scaled(total[start : start + numel], flat[start : start + numel], unit)
        self.newest[bucket] = flat

    def check(self) -> None:
        """Queue the check that the script has changed no bucket through ``param.grad``."""
        for bucket in list(self._norms):
            self._compare_norm(bucket)
        if self._changes:
            self._checks.refuse_if(torch.stack(self._changes), _changed_between_passes)

    def _norm(self, bucket: int) -> Tensor:
        norm: Tensor = torch.linalg.vector_norm(self._buckets.floats(bucket), dtype=torch.float32)
        return norm.nan_to_num()

    def _compare_norm(self, bucket: int) -> None:
        """Record whether ``bucket`` has changed since the last backward pass, without waiting for the device.
        Version counters do not show such a change for DTensors."""
        if bucket in self._norms:
            self._changes.append(self._norms.pop(bucket) != self._norm(bucket))


def _changed_between_passes(index: int) -> ConfigError:
    return ConfigError(
        "gradients were changed between the backward passes of a step: remove zero_grad() from the loop, "
        "replace clipping by max_norm=, and do the rest in before_update="
    )
