"""Takes buckets during the backward pass on a GPU, without more memory (``_overlap``).

A taken ``param.grad`` becomes a view of its bucket, as under FSDP. The all-reduce then leaves the replica's
mean there, as under DDP. A late gradient is added to that mean, so reducing the bucket again is right.

A second NCCL communicator would take memory, and needs one order of launches at all ranks just as well. So
the buckets use the replica's group, and only in a pass that all ranks run and that has no other collective.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cached_property
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor, nn

from ftruntime.driver import Work
from ftruntime.train.model.bucket_groups import Group
from ftruntime.train.model.layout import ReplicaLayout
from ftruntime.train.model.unused import UNUSED_BITS
from ftruntime.train.torch_internals import tree_map

from ._overlap import OverlappedGradients
from .gradients import elements_of
from .loss_scale import Number, is_one, ratio

MAX_UNUSED_ELEMENTS: Final = 1 << 20  # a bucket has room for missing gradients, which frees nothing


class _TakenGradient(Tensor):
    """Stands in ``param.grad`` until the pass ends, so that no hook of the script can race with the bucket's
    all-reduce (!). Any use calls ``reclaim``, and gets the tensor that it returns."""

    reclaim: Callable[[], Tensor]

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        given = (args, kwargs or {})
        args, kwargs = tree_map(lambda one: one.reclaim() if isinstance(one, cls) else one, given)
        return function(*args, **kwargs)


class OverlappedOnDevice(OverlappedGradients):
    """Takes buckets early on a GPU. The host waits for the device only after the loop's body."""

    _peak_bytes = 0

    @classmethod
    def suits(cls, model: nn.Module, groups: Sequence[Group], layout: ReplicaLayout) -> bool:
        params: list[Any] = [piece.param for group in groups for piece in group.pieces]
        can_be_views = all(param.dtype == param.grad_dtype == torch.float32 for param in params)
        return can_be_views and super().suits(model, groups, layout)

    @cached_property
    def _side(self) -> torch.Stream:
        return torch.Stream(self._device)

    @property
    def _current(self) -> torch.Stream:
        return torch.accelerator.current_stream(self._device)

    def _group_for_buckets(self) -> Any:
        return None

    def _allows_overlap(self, work: Work) -> bool:
        return super()._allows_overlap(work) and self._scales_of(work) is not None

    def begin(self, work: Work) -> None:
        super().begin(work)
        self._unused: set[Tensor] = set()  # the parameters that were taken without a gradient
        self._unused_elements = 0

    def _is_last_pass(self) -> bool:
        if self._layout.ranks > 1:  # ranks may have different numbers of further passes
            return self._is_first_loss and self._most_passes == 1
        return super()._is_last_pass()

    @contextmanager
    def _watched_pass(self, root: Any, takes: bool) -> Iterator[None]:
        self._stream = self._current
        self._is_on_one_stream = True
        self._rescaled: set[Tensor] = set()  # whose gradients have the final unit already
        collectives = _count_collectives() if self._layout.ranks > 1 else 0
        try:
            with ExitStack() as self._until_end_of_pass, super()._watched_pass(root, takes):
                yield
        except Exception:
            for param in self._plain:  # the script may go on
                self._reclaim(param)
            raise
        if takes:
            assert self._work is not None
            self._work.note_wait()
            self._current.wait_stream(self._side)
            self._work.note_wait()
            self._to_final_unit([param for param in self._plain if param not in self._rescaled])
            self._unit = self._final_unit
            self._rescaled = set()
        if self._layout.ranks > 1:
            self._is_unsafe |= collectives is None or _count_collectives() != collectives + len(self._early)
            # One hook is the guards'. Another may need this rank's own gradient, as a clamp does.
            self._is_unsafe |= any(len(param._post_accumulate_grad_hooks or ()) > 1 for param in self._plain)

    def arrived(self, param: Tensor) -> None:
        if self._is_watching:
            self._is_on_one_stream &= self._current == self._stream
            self._is_unsafe |= param.grad is not None and param.grad.is_sparse
        super().arrived(param)

    def _can_take(self, bucket: int) -> bool:
        """Return whether ``bucket`` is full, and fits beside its gradients below the peak of memory."""
        if not (super()._can_take(bucket) and self._is_on_one_stream):
            return False
        group = self._groups[bucket]
        unused = sum(piece.numel for piece in group.pieces if piece.param.grad is None)
        if self._unused_elements + unused > MAX_UNUSED_ELEMENTS:
            return False
        return torch.accelerator.memory_allocated(self._device) + 4 * group.elements <= self._peak_bytes

    def _take_early(self, bucket: int) -> None:
        assert self._work is not None
        pieces = self._groups[bucket].pieces
        params = [piece.param for piece in pieces]
        self._early.add(bucket)
        self._to_final_unit(params)
        self._average(bucket, self._final_unit, self._final_unit)
        flat = self._floats(self._work, bucket)
        for param, start, numel in pieces:
            if param.grad is None:
                self._unused.add(param)
                self._unused_elements += numel
            else:
                param.grad = flat[start : start + numel].view_as(param).data  # with its own version counter
                self.on_moved(param)
        with self._side:
            self._note_checksums(params)
        for param in params:
            self._protect(param)

    def _protect(self, param: Any) -> None:
        """Reclaim a taken gradient before autograd or the script uses it in this pass."""
        view = param.grad

        def restore() -> None:
            if isinstance(param.grad, _TakenGradient):
                param.grad = view

        def for_autograd(late: Tensor) -> None:
            restore()
            self._reclaim(param)

        def for_script() -> Any:
            self._is_unsafe = True
            restore()
            self._reclaim(param)
            return view

        if view is not None:
            taken = param.grad = view.as_subclass(_TakenGradient)
            taken.reclaim = for_script
            self._until_end_of_pass.callback(restore)
        if param.requires_grad:
            self._until_end_of_pass.enter_context(param.register_hook(for_autograd))

    def _to_final_unit(self, params: Sequence[Tensor]) -> None:
        self._rescaled.update(params)
        held = [elements_of(param.grad).data for param in params if param.grad is not None]
        if held and not is_one(self._to_final):
            torch._foreach_mul_(held, self._to_final)

    def _reclaim(self, param: Tensor) -> None:
        """Wait for the all-reduce of a taken gradient, and give it the unit of the running pass again."""
        if param in self._rescaled:
            self._rescaled.remove(param)
            self.is_stale = True
            self._current.wait_stream(self._side)
            if param.grad is not None:
                param.grad.data.div_(self._to_final)

    def _take_after_body(self, bucket: int) -> None:
        assert self._work is not None
        pieces = self._groups[bucket].pieces
        for param, start, numel in pieces:
            if param in self._unused:  # the bucket may hold the mean of other ranks' gradients
                mean = self._floats(self._work, bucket)[start : start + numel]
                if mean[:1].view(torch.int32).tolist() != [UNUSED_BITS]:
                    mean = mean.view_as(param) * ratio(self._final_unit, self._unit)
                    param.grad = mean if param.grad is None else mean.add_(param.grad)
        self._average(bucket, self._unit, self._common_unit)
        if not self._early:  # or a withdrawal may need them again
            for piece in pieces:
                piece.param.grad = None  # makes room for the next bucket

    def _average(self, bucket: int, unit: Number, common_unit: Number) -> None:
        """Fill ``bucket`` from gradients in ``unit``, so that it is reduced to a mean in ``common_unit``."""
        assert self._work is not None and self._work.scales is not None
        self._work.scales[bucket] = common_unit * self._layout.ranks
        self._copy(bucket, 1.0, ratio(unit, common_unit) / self._layout.ranks)

    def _send_reduced(self, wait: bool) -> None:
        if self._reducing:  # only the side stream waits, and the totals follow the last bucket
            self._side.wait_stream(self._current)
            with self._side:
                super()._send_reduced(wait=True)

    def _send_rest(self, work: Work) -> None:
        super()._send_rest(work)
        self._current.wait_stream(self._side)
        for param in self._plain:
            param.grad = None
        self._peak_bytes = max(self._peak_bytes, torch.accelerator.max_memory_allocated(self._device))


def _count_collectives() -> int | None:
    """Return how many collectives this process has begun, or None if a back end does not count them."""
    groups: Any = dist.distributed_c10d._world.pg_map
    try:
        return sum(int(group._get_sequence_number_for_group()) for group in groups)
    except RuntimeError:
        return None
