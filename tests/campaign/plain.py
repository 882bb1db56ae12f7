"""The reference of a drawn job: a plain loop in one process, which uses nothing of the runtime.

    python -m tests.campaign.plain RECIPE STEPS

STEPS lists, for each step, the microbatches that the tested job was seen to train.
"""

from __future__ import annotations

import sys

import msgspec
import torch

from fthsdp.crashtest.probe.tensors import row_digests

from . import parts
from .recipe import ObservedStep, Recipe


def train(recipe: Recipe, steps: list[ObservedStep]) -> None:
    """Make each update with the weighted mean of the gradients that plain accumulation gives."""
    inputs, targets = parts.samples(recipe)
    index_of = {digest: index for index, digest in enumerate(row_digests(inputs))}
    model = parts.build_model(recipe)
    optimization = parts.Optimization(recipe, model, parts.RATE)
    exponent = {"none": 0.0, "sqrt": 0.5, "linear": 1.0}[recipe.config.get("lr_scaling", "sqrt")]
    for number, step in enumerate(steps):
        batches = [[index_of[digest] for digest in batch] for batch in step.batches]
        weights = [parts.weight_of(recipe, targets[batch]) for batch in batches]
        sums: dict[torch.Tensor, torch.Tensor] = {}  # an unused parameter has none, and so does not decay
        for batch, weight in zip(batches, weights, strict=True):
            loss = parts.summed_loss(model(inputs[batch]), targets[batch]) / weight
            gradients = torch.autograd.grad(
                loss / recipe.accumulation, optimization.params, allow_unused=True
            )
            for param, gradient in zip(optimization.params, gradients, strict=True):
                if gradient is not None:
                    sums[param] = sums.get(param, 0) + gradient * (
                        recipe.accumulation * weight / sum(weights)
                    )
        for param in optimization.params:
            rests = parts.phase(recipe, number) == "head" and param is not model[-1].weight
            param.grad = None if rests else sums.get(param)
        if recipe.max_norm:
            torch.nn.utils.clip_grad_norm_(optimization.params, recipe.max_norm)
        present = step.replicas / recipe.replicas if recipe.batch == "elastic" else 1.0
        rate = parts.base_rate(recipe, step.submission) * parts.rate_factor(recipe, number)
        optimization.before_step()
        for optimizer in optimization.optimizers:
            optimizer.param_groups[0]["lr"] = rate * present**exponent
            optimizer.step()
        optimization.after_step()


if __name__ == "__main__":
    train(
        msgspec.json.decode(sys.argv[1], type=Recipe),
        msgspec.json.decode(sys.argv[2], type=list[ObservedStep]),
    )
