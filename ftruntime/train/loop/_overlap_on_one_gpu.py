"""Takes buckets early in a replica of one GPU, where they need no memory beside the gradients.

Nothing is reduced within such a replica, and the all-reduce between replicas only reads a bucket. So
``param.grad`` can become a view of it, as under FSDP, unless its type, strides or scale would change.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

import torch
from torch import Tensor

from ftruntime.driver import Work
from ftruntime.train.torch_internals import tree_map

from ._overlap_on_device import OverlappedOnDevice
from .loss_scale import is_one

MAX_UNUSED_ELEMENTS: Final = 1 << 20  # a bucket has room for missing gradients, which frees nothing


class _TakenGradient(Tensor):
    """Stands in ``param.grad`` until the pass ends, so that no hook of the script can race with an all-reduce
    that commits (!). Any use calls ``reclaim``, and gets the tensor that it returns."""

    reclaim: Callable[[], Tensor]

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        given = (args, kwargs or {})
        args, kwargs = tree_map(lambda one: one.reclaim() if isinstance(one, cls) else one, given)
        return function(*args, **kwargs)


class OverlappedOnOneGpu(OverlappedOnDevice):
    """Moves gradients into their buckets where it can, and copies the others."""

    _has_hooks = False  # whether the script has used a moved gradient during a pass

    @contextmanager
    def _watched_pass(self, root: Any, takes: bool) -> Iterator[None]:
        self._unused_elements = 0
        with ExitStack() as self._until_end_of_pass, super()._watched_pass(root, takes):
            yield

    def _unused_in(self, bucket: int) -> int:
        return sum(piece.numel for piece in self._groups[bucket].pieces if piece.param.grad is None)

    def _can_move(self, bucket: int) -> bool:
        if self._has_hooks or self.has_one_scale or not is_one(self._to_final):
            return False
        if self._unused_elements + self._unused_in(bucket) > MAX_UNUSED_ELEMENTS:
            return False
        grads = (piece.param.grad for piece in self._groups[bucket].pieces if piece.param.grad is not None)
        return all(
            g.dtype == torch.float32 and g.layout == torch.strided and g.is_contiguous() for g in grads
        )

    def _is_due(self, bucket: int) -> bool:
        if not self._can_move(bucket):
            return super()._is_due(bucket)
        needed_bytes = torch.accelerator.memory_allocated(self._device) + 4 * self._groups[bucket].elements
        return needed_bytes <= self._memory.peak_bytes

    def _take_early(self, bucket: int) -> None:
        if not self._can_move(bucket):
            super()._take_early(bucket)
            return
        assert self._work is not None and self._work.scales is not None
        flat = self._floats(self._work, bucket)  # first, because the script may go on if this fails
        self._early.add(bucket)
        self._unused_elements += self._unused_in(bucket)
        self._work.scales[bucket] = self._final_unit
        self._copy(bucket, 1.0, 1.0)
        for param, start, numel in self._groups[bucket].pieces:
            if param.grad is not None:
                param.grad = flat[start : start + numel].view_as(param).data  # with its own version counter
                self.on_moved(param)
            self._note_checksums([param])
            if param.grad is not None:
                self._protect(param)

    def _protect(self, param: Any) -> None:
        """Give the round up before autograd or the script uses a moved gradient in this pass."""
        view = param.grad

        def restore() -> None:
            if isinstance(param.grad, _TakenGradient):
                param.grad = view

        def for_autograd(late: Tensor) -> None:
            self.is_stale = True
            restore()

        def for_script() -> Any:
            self.is_stale = self._has_hooks = True
            restore()
            return view

        taken = param.grad = view.as_subclass(_TakenGradient)
        taken.reclaim = for_script
        self._until_end_of_pass.callback(restore)
        if param.requires_grad:
            self._until_end_of_pass.enter_context(param.register_hook(for_autograd))

    def _withdraw(self, work: Work) -> None:
        super()._withdraw(work)
        assert work.scales is not None
        work.scales.update(dict.fromkeys(work.scales, 1.0))  # the failed all-reduce may still look them up
