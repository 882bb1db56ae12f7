"""Adapts FSDP2's parameter groups. All use of FSDP2's private attributes for gradients is in this file.

FSDP2's public all-reduce hook is not enough: it refuses a module with two groups (experts on a mesh of their
own), and does not say which parameters are in the flat gradient that it passes.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule

from ftruntime.protocol.errors import ConfigError
from ftruntime.train._torch_patches import fsdp_sums_hooked
from ftruntime.train.torch_internals import TrainingState, param_groups_of

from ._own_memory import is_borrowed, move_to_own_memory
from .tensor_memory import local


def fsdp_groups(model: nn.Module) -> list[FsdpGroup]:
    """Return each FSDP parameter group of ``model`` once, from the last module to the first."""
    modules: list[Any] = [module for module in model.modules() if isinstance(module, FSDPModule)]
    groups = [group for module in modules for group in param_groups_of(module)]
    # A group of several modules is complete when the backward pass has reached the first of them.
    found = [FsdpGroup(group) for group in reversed(dict.fromkeys(groups))]
    _check_ties(model, found)
    return found


def _check_ties(model: nn.Module, groups: list[FsdpGroup]) -> None:
    """Raise ConfigError for a weight that was tied after ``fully_shard`` and cannot be trained so."""
    owners = Counter(param for group in groups for param in group.params)
    tied = {param for group in groups for param in group.tied}
    for name, param in model.named_parameters():
        # FSDP pads a copy of an uneven shard for each use, and only one copy would get the updates.
        if owners[param] > 1 or (param in tied and _is_uneven(param)):
            reason = "is in several FSDP groups" if owners[param] > 1 else "has uneven shards"
            raise ConfigError(
                f"parameter {name} was tied after fully_shard and {reason}: tie it before, and give "
                "its modules to one call of fully_shard"
            )


def _is_uneven(param: Any) -> bool:
    pairs = zip(param.device_mesh.shape, param.placements, strict=True)
    return bool(len(param) % math.prod(ranks for ranks, how in pairs if getattr(how, "dim", None) == 0))


class FsdpGroup:
    """Wraps one FSDP parameter group.

    mesh:    the ranks over which FSDP sums the group's gradients
    params:  the sharded parameters that require gradients
    tied:    those that were tied after ``fully_shard``, for which FSDP reduces one gradient for each use
    starts:  each parameter's offset in the flat gradient, whose length with padding is ``elements``
    """

    def __init__(self, group: Any) -> None:
        self._group = group
        self.mesh: DeviceMesh = group.mesh_info.mesh
        for param in group.fsdp_params if group.is_sharded else ():
            # Weights that are tied again after ``to_empty`` are new to FSDP until its first forward pass.
            if getattr(param._module_info.module, param._module_info.param_name) is not param.sharded_param:
                param.reset_sharded_param()
        trained = [param for param in group.fsdp_params if param.sharded_param.requires_grad]
        for param in trained:  # torch 2.16 allows this, and pads such a gradient between its elements (!)
            if getattr(param, "needs_nonzero_dim_padding", False):
                raise ConfigError(
                    f"a parameter of shape {list(param.sharded_param.shape)} is sharded unevenly along a "
                    "later dimension: have shard_placement_fn choose the first, or one that the ranks divide"
                )
        distinct = {param.sharded_param: param for param in trained}
        self.params: list[nn.Parameter] = list(distinct)
        self.tied = {param.sharded_param for param in trained if distinct[param.sharded_param] is not param}
        *self.starts, self.elements = accumulate(map(_padded, distinct.values()), initial=0)
        self.before_reduce: Callable[[Tensor, Tensor, float], None] | None = None  # gets unsharded gradients
        policies = [param.mp_policy for param in group.fsdp_params]  # in torch 2.16 the group has none
        self.sums_in_float16 = torch.float16 in {one.reduce_dtype or one.param_dtype for one in policies}
        self.predivisor = 1  # of each rank's gradients, before they are summed
        self.resumes_at: Callable[[], str] = str  # see ``changed_requires_grad``
        starts = dict(zip(self.params, self.starts, strict=True))
        self._start_of = {param: starts[param.sharded_param] for param in trained}
        self._by_module = [
            [param for param in trained if param._module_info.module in inside]
            for inside in (set(module.modules()) for module in group.modules)
        ]
        self._reducing = trained  # the parameters in the flat gradient that comes next
        self._moved: set[Any] = set()  # the parameters whose unreduced gradients have memory of their own
        self._total: Tensor | None = None  # see ``use_as_gradient``
        self._has_one_rank = self.mesh.size() == 1
        self._pass_stream: Any = None  # on which a group of one rank has packed its newest flat gradient

    def hooked(
        self, hook: Callable[[Tensor], float | None], on_used: Callable[[Iterable[Tensor]], None]
    ) -> AbstractContextManager[None]:
        """Within the block, call ``hook`` with each flat gradient, summed over the ranks. It always has the
        length ``elements``, with zeros for parameters that got no gradient. If the hook returns a number, the
        gradient is divided by it before it goes into ``param.grad``. Before that, ``on_used`` gets the
        parameters that have a gradient at this rank."""
        self._hook, self._on_used = hook, on_used
        return fsdp_sums_hooked(self._group, self._post_backward, self._reduced)

    def predivide_float16(self) -> None:
        """Divide gradients that are summed in float16 by the same power of two as plain FSDP does. Their sum
        then overflows at the same scale of a ``GradScaler``."""
        ranks = self.mesh.size()
        while self.sums_in_float16 and ranks % self.predivisor == 0 and self.predivisor**2 < ranks:
            self.predivisor *= 2

    def use_as_gradient(self, total: Tensor) -> None:
        """Make each ``param.grad`` a view of ``total``, so that FSDP keeps no gradients of its own. Call it
        from the all-reduce hook that adds the flat gradient to ``total``. Does nothing if any parameter has
        another dtype than ``total``, or is in ``tied``."""
        if not self.tied and all(param.dtype == total.dtype for param in self.params):
            self._total = total

    def reshard(self) -> None:
        """Free the gathered parameters, which FSDP's root module keeps after a forward without backward."""
        self._group.reshard()

    def unreduced(self) -> bool:
        """Return whether FSDP still holds gradients that the hook has not seen."""
        return self._group._partial_reduce_output is not None or any(map(_has_gradient, self._start_of))

    def unreduced_gradients(self) -> list[Tensor]:
        """Return the gradients that FSDP accumulates while their reduction is turned off."""
        partial = self._group._partial_reduce_output
        found = [one for param in filter(_has_gradient, self._start_of) for one in _unreduced(param)]
        return found if partial is None else [partial, *found]

    def _post_backward(self, *unused: Any) -> None:
        if self._group.reduce_grads:
            if self._has_one_rank:
                self._pass_stream = self._group.device_handle.current_stream()
            self._reducing = list(filter(_has_gradient, self._packed()))
            self._on_used(param.sharded_param for param in self._reducing)
            if self._reducing != list(self._start_of):
                self._add_zeros()
                self._reducing = list(filter(_has_gradient, self._packed()))
            self._unify_types()
            if self.before_reduce is not None:
                for param in self._reducing:
                    for gradient in _unreduced(param):
                        self.before_reduce(param.sharded_param, local(gradient), 1.0)
            if self.predivisor > 1 and self._reducing:
                unreduced = [local(gradient) for param in self._reducing for gradient in _unreduced(param)]
                torch._foreach_mul_(unreduced, 1 / self.predivisor)
            self._moved.clear()
        else:
            self._move_unreduced()
        type(self._group).post_backward(self._group)

    def _move_unreduced(self) -> None:
        """Give the gradients that FSDP keeps for a later pass their own memory, one at a time to spare it."""
        for param in filter(_has_gradient, self._start_of):
            if param not in self._moved:
                self._moved.add(param)
                move_to_own_memory(filter(is_borrowed, _unreduced(param)))

    def _packed(self) -> list[Any]:
        """Return the parameters in the order of the flat gradient, which torch 2.16 sorts by type (!)."""
        params = self._group.fsdp_params
        return [params[i] for i in getattr(self._group, "_reduce_scatter_param_indices", range(len(params)))]

    def _add_zeros(self) -> None:
        """Give unused parameters zero gradients, so that all ranks reduce the same parameters even if an
        expert got samples at only some of them."""
        ran = len(self._by_module) == 1 and self._group._training_state is TrainingState.PRE_BACKWARD
        for params in self._by_module:
            missing = [param for param in params if not _has_gradient(param)]
            if ran or len(missing) < len(params):
                for param in missing:
                    whole = param.unsharded_param
                    whole.grad = torch.zeros_like(whole, dtype=whole.grad_dtype)

    def _unify_types(self) -> None:
        if any(param.unsharded_accumulated_grad is not None for param in self._start_of):
            for param in self._start_of:  # FSDP wants one type for all
                if param.unsharded_accumulated_grad is None and _has_gradient(param):  # never in torch 2.16
                    param.to_accumulated_grad_if_needed()

    def _reduced(self, flat: Tensor) -> None:
        whole = not self.tied and self._reducing == list(self._start_of)
        divisor = self._hook(flat if whole else self._with_zeros(flat))
        total = self._total
        self._total = None
        if total is not None:
            for param in self.params:
                param.grad = None  # or FSDP would add to the total a second time (!)
        if total is not None and whole:
            self._await_reads()
            flat.data = total  # which frees the flat gradient
        elif divisor is not None and divisor != 1:
            flat.div_(divisor)

    def _await_reads(self) -> None:
        """Keep the stream that owns the flat gradient's memory from reusing it before this one has read it.

        That is the reduce-scatter stream, or for one rank in torch 2.16 that of the backward pass.
        ``record_stream`` would hold every group's gradient back for as long as the host runs ahead.
        """
        reading = torch.accelerator.current_stream()
        self._group.comm_ctx.reduce_scatter_stream.wait_stream(reading)
        if self._has_one_rank:
            self._pass_stream.wait_stream(reading)

    def _with_zeros(self, flat: Tensor) -> Tensor:
        whole = flat.new_zeros(self.elements)
        for param, part in zip(self._reducing, flat.split(list(map(_padded, self._reducing))), strict=True):
            if param not in self._start_of:
                raise changed_requires_grad(param._param_fqn, "thawed", self.resumes_at())
            whole.narrow(0, self._start_of[param], len(part)).add_(part)  # tied weights share a place
        self._being_read = flat  # see ``FsdpReductions.newest``
        return whole


def changed_requires_grad(name: str, change: str, resumes_at: str = "") -> ConfigError:
    """Return the error for a parameter that was frozen or unfrozen during the job.

    The buckets and the size of the optimizer's state are fixed, and a returning replica would miss the
    change. ``resumes_at`` says from where the job continues after the edit.
    """
    return ConfigError(
        f"parameter {name} was {change} after the Trainer was made: set its requires_grad before the "
        f"optimizer is made, and start the job again{resumes_at}"
    )


def _padded(param: Any) -> int:
    return int(param.padded_sharded_param_size.numel())


def _unreduced(param: Any) -> list[Tensor]:
    # From torch 2.16 on, both are one tensor, which must not be scaled or counted twice.
    found = dict.fromkeys([param.unsharded_accumulated_grad, param.unsharded_param.grad])
    return [gradient for gradient in found if gradient is not None]


def _has_gradient(param: Any) -> bool:
    if not hasattr(param, "_unsharded_param"):  # its module has never run
        return False
    return param.unsharded_accumulated_grad is not None or param.unsharded_param.grad is not None
