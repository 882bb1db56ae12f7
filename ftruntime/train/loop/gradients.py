"""Collects the gradients of a step into its buckets, summed over the ranks of the replica.

A parameter without a gradient counts as zeros. A bucket of FSDP goes to the other replicas while the step's
last backward pass goes on. That pass may reduce a bucket several times (a chunked loss, a layer that runs
twice): the first step of a process counts how often, and sends nothing early.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial
from itertools import groupby

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from ftruntime.driver import Work
from ftruntime.driver.compute_memory import ComputeMemory
from ftruntime.protocol.errors import ConfigError
from ftruntime.train.model.bucket_groups import WRAPPERS, Group, local
from ftruntime.train.model.fsdp import FsdpGroup, changed_requires_grad
from ftruntime.train.model.layout import ReplicaLayout
from ftruntime.train.model.layout_checks import check_model, check_schedules


class Gradients:
    """Call ``begin`` before the body of a step and ``complete`` after it, at all ranks of the replica.

    Making it checks ``model`` against ``layout`` (ConfigError), and makes the copies of a parameter equal.
    """

    def __init__(
        self, model: nn.Module, groups: Sequence[Group], place: ComputeMemory, layout: ReplicaLayout
    ) -> None:
        check_model(model, groups, layout)
        _broadcast_copies(model, layout)
        self._model = model
        self._groups = groups
        self._place = place
        self._layout = layout
        self._params = [(WRAPPERS.sub("", name), p, p.requires_grad) for name, p in model.named_parameters()]
        self._sharded = [group.module for group in groups if isinstance(group.module, FsdpGroup)]
        self._work: Work | None = None
        self._last = True
        self._first_step = True
        self._reductions = Counter[int]()  # of each bucket, in the last backward pass
        self._expected = Counter[int]()
        self._being_read: dict[int, Tensor] = {}  # FSDP's newest buffer of each bucket that has had one
        self._sent: set[int] = set()
        for bucket, group in enumerate(groups):
            if group.module is not None:
                group.module.set_gradient_divide_factor(1.0)
                group.module.set_force_sum_reduction_for_comms(True)
                group.module.set_all_reduce_hook(partial(self._reduced, bucket))

    def begin(self, work: Work) -> None:
        """Gradients go to ``work`` from now on. Earlier ones are dropped."""
        if self._first_step:
            check_schedules(self._model, self._layout)
        self._work = work
        self._last = True
        self._reductions = Counter()
        self._being_read = {}
        self._sent = set()
        for _, param, _ in self._params:
            param.grad = None
        self._reshard()

    def _reshard(self) -> None:
        """Gathered parameters would be stale after an update."""
        for sharded in self._sharded:
            sharded.reshard()

    def set_last(self, last: bool) -> None:
        """Whether the next backward pass is the step's last: it sends each bucket as soon as it is full."""
        self._last = last

    def _reduced(self, bucket: int, flat: Tensor) -> None:
        """FSDP's hook, on its all-reduce stream: ``flat`` is a gradient summed over the replica."""
        work = self._work
        if work is None:
            return
        if bucket in self._sent:
            raise ConfigError(
                f"bucket {bucket} gets gradients while replicas sum it: call backward once in a step, or "
                "once for each batch of step.batches(of=...)"
            )
        if bucket in self._being_read:
            self._floats(work, bucket).add_(flat)
        elif self._needs_no_copy(work, bucket, flat):
            work.grads[bucket] = flat.view(torch.uint8)
        else:
            self._floats(work, bucket).copy_(flat)
        # Its memory belongs to the reduce-scatter stream, which could reuse it before this stream has read
        # it (!). FSDP waits for this stream before it reduces the group again, and when backward ends.
        self._being_read[bucket] = flat
        if self._last:
            self._reductions[bucket] += 1
            if self._reductions[bucket] == self._expected[bucket]:
                self._send(work, bucket)

    def _needs_no_copy(self, work: Work, bucket: int, flat: Tensor) -> bool:
        """``flat`` is the whole bucket. It is also ``param.grad``, so the round must not commit before the
        body is checked for changing that: the buckets of totals, which are sent last, see to it (!)."""
        whole = self._last and self._expected[bucket] == 1 and flat.nbytes == len(work.grads[bucket])
        has_totals = len(work.grads) > len(self._groups)
        return work.replaceable and whole and has_totals and flat.dtype == torch.float32

    def _floats(self, work: Work, bucket: int) -> Tensor:
        block: Tensor = self._place.tensor(work.grads[bucket])
        return block.view(torch.float32)

    def _send(self, work: Work, bucket: int) -> None:
        self._sent.add(bucket)
        work.ready(bucket, self._place.mark())

    def complete(self, work: Work) -> None:
        """Fill and send the buckets that are left. Raises ConfigError."""
        self._check()
        if self._first_step:
            check_schedules(self._model, self._layout)  # the body may have made one
            if 1 in self._reductions.values():  # or else there were several passes, and next time maybe more
                self._expected = self._reductions
        for bucket, group in enumerate(self._groups):
            if group.module is None:
                self._gather(group, self._floats(work, bucket))
            elif bucket not in self._being_read:
                self._floats(work, bucket).zero_()
            if bucket not in self._sent:
                self._send(work, bucket)
        self._reshard()
        self._work = None
        self._first_step = False
        self._being_read = {}

    def _check(self) -> None:
        for name, param, trained in self._params:
            if trained != param.requires_grad or (not trained and param.grad is not None):
                raise changed_requires_grad(name, "frozen" if trained else "thawed")
        if any(sharded.unreduced() for sharded in self._sharded):
            raise ConfigError(
                "FSDP has not reduced all gradients of the step: call set_requires_gradient_sync(True) "
                "before its last backward pass"
            )
        missing = [param.grad is None for _, param, trained in self._params if trained]
        if missing and all(missing) and not self._being_read:
            raise ConfigError("no parameter has a gradient: a step's body must call backward on its loss")

    def _gather(self, group: Group, flat: Tensor) -> None:
        """A bucket outside FSDP: copy its gradients, and sum them over the ranks that had other data."""
        flat[sum(piece.numel for piece in group.pieces) :].zero_()
        for param, start, numel in group.pieces:
            grad = param.grad
            if grad is None:
                flat[start : start + numel].zero_()
                continue
            if isinstance(grad, DTensor) and isinstance(param, DTensor):  # partial, with sequence parallelism
                grad = grad.redistribute(placements=param.placements)
            flat[start : start + numel].copy_(local(grad).to_dense().reshape(-1))
        for dims, run in groupby(group.pieces, lambda piece: self._layout.outside(piece.param)):
            pieces = list(run)
            span = flat[pieces[0].start : pieces[-1].start + pieces[-1].numel]
            for dim in dims:
                if dim.name != "tp":
                    dist.all_reduce(span, group=self._layout.group(dim))


def _broadcast_copies(model: nn.Module, layout: ReplicaLayout) -> None:
    """Ranks that hold the same shard take it from the first of them, as DDP does."""
    for param in model.parameters():
        groups = [layout.group(dim) for dim in layout.outside(param)]
        if isinstance(param, DTensor):
            mesh = param.device_mesh
            placements = enumerate(param.placements)
            groups += [mesh.get_group(i) for i, p in placements if p.is_replicate() and mesh.size(i) > 1]
        for group in groups:
            dist.broadcast(local(param), group=group, group_src=0)
