"""The reference of a job: a plain loop in one process, which uses nothing of the runtime."""

import math
from collections import Counter
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor

from . import parts
from .recipe import BATCH, ObservedStep, Recipe
from .state import ScriptState


class PlainLoop:
    """Trains the microbatches that a job was seen to train, by the rules of the manual."""

    def __init__(self, recipe: Recipe) -> None:
        self._first = self._recipe = recipe
        self._inputs, self._targets = parts.samples(recipe)
        self.model = parts.build_model(recipe).to(parts.weight_type(recipe))
        self.optimization = parts.Optimization(recipe, self.model, parts.RATE)
        self._state = ScriptState(recipe, self.model, self.optimization)
        self._scaler = parts.scaler(recipe, "cpu")
        self._submission = 0

    @property
    def objects(self) -> dict[str, Any]:
        """All that belongs to the state beside the model and its optimizers, by the crash test's names."""
        unnamed = (*self.optimization.schedulers[:1], self._scaler)
        return self._state.objects | {type(one).__name__: one for one in unnamed if one is not None}

    def follow_edits(self, submission: int) -> None:
        """Make the changes that the script has in ``submission``. Call this before each step."""
        if self._recipe.has("new_rate") and submission and not self._submission:
            self.optimization.change_rate(parts.base_rate(self._recipe, submission))
        before, self._recipe = self._recipe, self._first.at(submission)
        if before.has("frozen") and not self._recipe.has("frozen"):
            self.optimization.thaw(next(self.model.parameters()))
        if self._recipe.has("new_object") and not before.has("new_object"):
            self._state.add_object()
        self._submission = submission

    def train(self, number: int, step: ObservedStep, stepped: Callable[[Any], object]) -> None:
        """Make the update of step ``number``. ``stepped`` is called with each optimizer after its step."""
        recipe, optimization = self._recipe, self.optimization
        optimization.follow_function(number)
        present = step.replicas / recipe.replicas if recipe.batch == "elastic" else 1.0
        factor = present ** {"none": 0.0, "sqrt": 0.5, "linear": 1.0}[recipe.config.get("lr_scaling", "sqrt")]
        update = self._compute(number, step, present if recipe.config.get("divisor") == "replicas" else 1.0)
        update.lr = optimization.groups[0]["lr"] * factor
        if self._state.has_before_hook:
            self._state.before_update(update)
        rates = [group["lr"] for group in optimization.groups]
        for group in optimization.groups:
            group["lr"] *= factor
        for optimizer in () if update.skipped else optimization.optimizers:
            optimizer.step()
            stepped(optimizer)
        for group, rate in zip(optimization.groups, rates, strict=True):
            group["lr"] = rate
        if self._scaler is not None and update.weight:
            _advance(self._scaler, update.skipped)
        for scheduler in optimization.schedulers:
            scheduler.step()
        if self._state.has_after_hook:
            self._state.after_update(update)

    def _compute(self, number: int, step: ObservedStep, share: float) -> Any:
        """Give the parameters the weighted mean of the gradients that plain accumulation gives, times
        ``share``. Return the fields of the step's ``Update``."""
        recipe, params = self._recipe, self.optimization.params
        accumulation = recipe.microbatches(number, self._submission)
        before = {name: buffer.clone() for name, buffer in self.model.named_buffers()}
        gradients: dict[str, dict[Tensor, Tensor]] = {}  # an unused parameter has none, and so does not decay
        sums: dict[str, float] = {}
        weights = Counter[str]()
        for batch in step.batches:
            logits, targets = self.model(self._inputs[batch]), self._targets[batch]
            losses = parts.losses(recipe, number, logits, targets)
            for name, (loss, weight) in losses.items():
                trained: list[Any] = [self.model[-1].weight] if name == "head" else params
                found = torch.autograd.grad(
                    loss / accumulation, trained, retain_graph=True, allow_unused=True
                )
                own = gradients.setdefault(name, {})
                for param, gradient in zip(trained, found, strict=True):
                    if gradient is not None:
                        own[param] = own.get(param, 0) + gradient * accumulation * weight
            logged = parts.metrics(logits, targets) if recipe.has("metrics") else {}
            for name, (mean, weight) in (losses | {n: (v, len(batch)) for n, v in logged.items()}).items():
                sums[name] = sums.get(name, 0.0) + mean.item() * weight
                weights[name] += weight
        for param in params:
            means = [own[param] * share / weights[name] for name, own in gradients.items() if param in own]
            param.grad = torch.stack(means).sum(0) if means else None
        norm = torch.nn.utils.clip_grad_norm_(params, recipe.max_norm or math.inf).item()
        samples = sum(map(len, step.batches))
        is_skipped = not (samples and math.isfinite(norm))
        self._combine_buffers(before, samples / (BATCH * accumulation * recipe.data_ranks), is_skipped)
        return SimpleNamespace(
            step=number + 1,
            loss=sum(sums[name] / weights[name] for name in gradients) if samples else math.nan,
            grad_norm=norm,
            weight=sum(weights[name] for name in gradients),
            samples=samples,
            replicas=step.replicas,
            skipped=is_skipped,
            metrics={name: total / weights[name] for name, total in sums.items()},
            sums=sums,
        )

    def _combine_buffers(self, before: dict[str, Tensor], replicas: float, is_skipped: bool) -> None:
        """Apply the rules to the buffers, to which all microbatches have added. The step has the samples of
        so many ``replicas``."""
        for name, buffer in self.model.named_buffers():
            if is_skipped and self._scaler is None:
                buffer.copy_(before[name])
            elif name.endswith(".level"):
                ranks = max(1, math.ceil(replicas)) * self._recipe.ranks
                buffer.copy_(before[name] + (buffer - before[name]) / ranks)


def _advance(scaler: torch.amp.GradScaler, has_overflown: bool) -> None:
    """Let torch's own rules change the scale, by showing it one gradient."""
    param = torch.zeros(1, requires_grad=True)
    torch.autograd.backward(scaler.scale(param.sum() * (math.inf if has_overflown else 1.0)))
    scaler.step(torch.optim.SGD([param], 0.0))
    scaler.update()
