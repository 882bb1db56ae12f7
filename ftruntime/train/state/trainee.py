"""A torch model and its optimizers as the driver sees them: bytes of a state, and an update of it."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.profiler import record_function

from ftruntime.observe import say
from ftruntime.protocol.batch import sample_count
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.plan import Plan
from ftruntime.train.model.accelerator import place_of
from ftruntime.train.model.bucket_groups import Group, device_of, groups_of, local
from ftruntime.train.model.copy_lanes import copy_queue_of
from ftruntime.train.update import Update, UpdateHooks

from .objects import Stateful
from .offload import Offload
from .optimizers import Optimizers, check_step, listed
from .overlapped_step import OverlappedStep, by_parameter, views_of
from .seeds import seed_all
from .totals import Totals, TotalsFormat
from .training_state import State

ALL_VIEWS = -1  # has no turn, so it is free when the whole copy is made


class TorchTrainee:
    """``model`` under ``optimizer``; ``scheduler`` steps after each update. See ``Trainer`` for the rest.

    buffers:         None: they are no part of the state, and the sums have no bucket of totals
    params:          that are trained, in the order of the buckets
    address:         replica and position of this rank
    fixed_replicas:  the weight is scaled as if so many replicas had contributed; 0: it is not
    square_norm:     this rank's share of the square norm of sums; by default that of all their bytes
    Raises ConfigError for what cannot be trained, with the reason.
    """

    dtype = "float32"

    def __init__(
        self,
        model: nn.Module,
        optimizer: Any,
        scheduler: Any = None,
        others: Sequence[Stateful] = (),
        max_norm: float = 0.0,
        offload: bool = False,
        *,
        state: Mapping[str, Any] | None = None,
        totals: TotalsFormat | None = None,
        hooks: UpdateHooks | None = None,
        values_bytes: int = 0,
    ) -> None:
        self.model = model
        self.optimizer = optimizer
        self.optimizers = Optimizers(optimizer)
        self._max_norm = max_norm
        self._totals = totals
        self._buffers = buffers = None if totals is None else totals.buffers
        self._hooks = hooks or UpdateHooks()
        self.schedulers = _schedulers(scheduler, self._hooks)
        self.groups: list[Group] = groups_of(model)
        self.device = device_of(model)
        self.place = place_of(self.device)
        self._buckets = [[piece.param for piece in group.pieces] for group in self.groups]
        self.params = [param for bucket in self._buckets for param in bucket]
        _check_parameters(model, self.optimizers)
        self.optimizers.make_state(self.params)
        if buffers is not None:
            buffers.restore()  # a hook of the optimizer may have changed them
        self._offload = self._offloaded() if offload else None
        objects = _named([*others, *self.schedulers], state or {})
        self.content = State(model, self.optimizers, self.params, buffers, objects, values_bytes)
        self._order_views()
        self.address = (0, 0)
        self.fixed_replicas = 0
        self.samples_per_step = 1
        self.square_norm: Callable[[Sequence[Any]], float] = lambda sums: self.place.norm(sums, self.dtype)
        self.last_update: Update | None = None
        self.updating = False

    def _offloaded(self) -> Offload:
        if self.optimizers.single is None:
            raise ConfigError("offload=True needs a single optimizer: use parameter groups, or no offload")
        return Offload(self.optimizers.single, self._buckets, copy_queue_of(self.device))

    def _order_views(self) -> None:
        parts = [part for part in self.content.parts if local(part.tensor).numel()]
        self._views = views_of([part.tensor for part in parts], self._buckets, self.optimizers.state)
        stepped = {view for views in self._views for view in views}
        rest = (i for i, part in enumerate(parts) if part.tensor not in self.content.param_names)
        self._other_views = [i for i in rest if i not in stepped]
        self._values_view = len(parts)

    # -- the state -----------------------------------------------------------------------------

    @property
    def tensors(self) -> list[Tensor]:
        """This rank's shards of all tensors of the state."""
        return [local(part.tensor) for part in self.content.parts]

    def state(self) -> list[Any]:
        """See ``State.views``."""
        if self._offload is not None:
            self._offload.settle()
        return self.content.views()

    def names(self) -> list[str]:
        return self.content.names()

    def compared(self) -> list[tuple[str, Any]]:
        """The parts that replicas compare, with their names."""
        values = [(name, memoryview(bytearray(v))) for name, v in self.content.value_parts().items()]
        return [*zip(self.names()[:-1], self.state()[:-1], strict=True), *values]

    @record_function("fthsdp.install")
    def installed(self) -> None:
        """Buffers, schedulers, learning rates and the like follow the bytes that were installed."""
        if self._offload is not None:
            self._offload.forget()
        self.content.installed()

    # -- an update -----------------------------------------------------------------------------

    @record_function("fthsdp.apply")
    def apply(self, sums: Sequence[Any], plan: Plan, scalars: Sequence[float]) -> None:
        """One update from the sums. A norm that is not finite skips the optimizer, at every rank alike."""
        self._update(sums, plan, scalars, (self._offload or self.optimizers).step, lambda view: None)

    def turns(self) -> list[int]:
        """The plain values are small and are copied first, although they are changed last."""
        return [self._values_view, *self._other_views, *(view for views in self._views for view in views)]

    @record_function("fthsdp.apply")
    def apply_in_turn(
        self, sums: Sequence[Any], plan: Plan, scalars: Sequence[float], free: Callable[[int], None]
    ) -> None:
        """As ``apply``, bucket by bucket, where the optimizer allows it."""
        step = (self._offload or self.optimizers).step
        single = self.optimizers.single
        first = self.turns()
        if self._offload is None and single is not None and by_parameter(single):
            step = OverlappedStep(single, self._buckets, self._views, free).step
            first = self._other_views
        for view in first:
            free(view)
        self._update(sums, plan, scalars, step, free)

    def _update(
        self,
        sums: Sequence[Any],
        plan: Plan,
        scalars: Sequence[float],
        step: Callable[[], None],
        free: Callable[[int], None],
    ) -> None:
        self.updating = True
        totals = Totals(math.nan, plan.divisor, plan.divisor, 0)
        changes = None
        divisor = totals.weight
        if self._totals is not None:
            totals, changes = self._totals.read(
                [self.place.tensor(block) for block in sums[len(self.groups) :]]
            )
            divisor = totals.weight * (self.fixed_replicas / self._shares(plan) or 1)
            seed_all(self.device, "update", plan.base.step)  # for stochastic rounding, and for hooks
        if self._hooks.lr is not None:
            self.optimizers.set_rates(self._hooks.lr(plan.base.step))
        update = self._describe(plan, totals, math.sqrt(scalars[0]) / divisor if divisor else 0.0)
        if update.is_main and not update.weight and (self.last_update is None or self.last_update.weight):
            say(f"the losses of step {plan.base.step} have weight 0: updates are skipped while that lasts")
        if not update.skipped:
            self._set_gradients(sums, divisor, self._clip(update.grad_norm))
            if self._buffers is not None and changes is not None:
                with_samples = max(1, math.ceil(totals.samples / self.samples_per_step))
                self._buffers.apply(changes, min(with_samples, self._shares(plan)))
        if self._hooks.before is not None:
            free(ALL_VIEWS)
            self._hooks.before(update)
            update = self._describe(plan, totals, update.grad_norm)  # it may have set the rate
        if not update.skipped:
            self._step(step, plan.lr_factor)
        for scheduler in self.schedulers:
            scheduler.step()
        for param in self.params:
            param.grad = None
        self.last_update = update
        if self._hooks.after is not None:
            free(ALL_VIEWS)
            self._hooks.after(update)
        free(self._values_view)
        self.content.commit()
        self.updating = False

    def _shares(self, plan: Plan) -> float:
        """The samples of ``plan`` in batches of a whole replica. A shrunk one trains a fraction."""
        return sum(map(sample_count, plan.ranges)) / self.samples_per_step

    def _describe(self, plan: Plan, totals: Totals, norm: float) -> Update:
        return Update(
            step=plan.base.step + 1,
            loss=totals.loss / totals.weight if totals.weight else math.nan,
            grad_norm=norm,
            lr=float(self.optimizers.param_groups[0]["lr"]) * plan.lr_factor,
            weight=totals.weight,
            samples=round(totals.samples),
            damaged=round(totals.damaged),
            replicas=len(plan.contributors),
            skipped=not (math.isfinite(norm) and totals.weight > 0),
            is_main=self.address == (plan.contributors[0].replica, 0),
        )

    def gradients_are_there(self) -> None:
        """An update is likely to follow: fetch the optimizer's state while the gradients are summed."""
        if self._offload is not None:
            self._offload.prefetch()

    def _clip(self, norm: float) -> float:
        return min(1.0, self._max_norm / (norm + 1e-6)) if self._max_norm else 1.0

    def _set_gradients(self, sums: Sequence[Any], divisor: float, clip: float) -> None:
        """Divided and then clipped, as torch does it, so that the bits are those of torch's own HSDP."""
        for group, block in zip(self.groups, sums[: len(self.groups)], strict=True):
            flat = self.place.tensor(block).view(torch.float32)
            for param, start, numel in group.pieces:
                if param.grad is None or not _same_layout(param.grad, param):
                    param.grad = torch.zeros_like(param)
                grad = local(param.grad)
                torch.div(flat[start : start + numel].view(grad.shape), divisor, out=grad)
                if clip != 1.0:
                    grad.mul_(clip)

    def _step(self, step: Callable[[], None], lr_factor: float) -> None:
        rates = [(group, group["lr"]) for group in self.optimizers.param_groups]
        for group, rate in rates:
            group["lr"] = rate * lr_factor
        step()
        for group, rate in rates:
            group["lr"] = rate

    def warm_up(self) -> None:
        """Nothing is left to do: the optimizer and the body have both run before this process joined."""


def _same_layout(grad: torch.Tensor, param: torch.Tensor) -> bool:
    """Tensor parallelism may leave a gradient replicated, or partial: the optimizer would sum that again."""
    return not grad.is_sparse and getattr(grad, "placements", None) == getattr(param, "placements", None)


def _schedulers(given: Any, hooks: UpdateHooks) -> list[Any]:
    found = listed(given)
    if found and hooks.lr is not None:
        raise ConfigError("both lr= and scheduler= set the learning rate: give one of them")
    for one in found:
        if not hasattr(one, "step"):
            raise ConfigError(f"the scheduler is a {type(one).__name__}: a function of the step goes in lr=")
        check_step(one, "put it into state= and step it in after_update=, which gets the loss")
    return found


def _named(unnamed: Sequence[Any], named: Mapping[str, Any]) -> list[tuple[str, Any]]:
    """Objects without a name get that of their class."""
    found: dict[str, Any] = {}
    for index, one in enumerate(unnamed):
        name = type(one).__name__
        found[f"{name}_{index}" if name in found or name in named else name] = one
    return [*found.items(), *sorted(named.items())]


def _check_parameters(model: nn.Module, optimizers: Optimizers) -> None:
    known = set(model.parameters())
    for index, group in enumerate(optimizers.param_groups):
        for param in group["params"]:
            if param.requires_grad and param not in known:
                raise ConfigError(
                    f"parameter group {index} has a tensor of shape {list(param.shape)} that is not in the "
                    "model: make the optimizer after fully_shard, and put all that it trains into one module"
                )
