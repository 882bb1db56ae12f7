"""Measures whether a pipeline's loss function returns a mean, which the runtime would average again.

A sum doubles when its sample is given twice, and a mean stays as it is. A function that cannot take such a
microbatch is accepted.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

import torch
from torch import Tensor

from ftruntime.train._torch_patches import after_pipeline_loss
from ftruntime.train.state.seeds import random_state_kept
from ftruntime.train.torch_internals import tree_map

from .step import Step

LEAST_GROWTH: Final = 1.5  # of a sum, also beside a small mean


@contextmanager
def pipeline_loss_checked(step: Step, report: Callable[[str], object]) -> Iterator[None]:
    """Measure the losses that schedules compute in the body of ``step``, and ``report`` a mean."""
    pipelining = sys.modules.get("torch.distributed.pipelining.schedules")
    if pipelining is None:
        yield
        return
    growths: list[float] = []
    with after_pipeline_loss(pipelining, lambda *computed: growths.append(growth_of(*computed))):
        yield
    # Means are right if the step's weight counts each as one item.
    if any(growth < LEAST_GROWTH for growth in growths) and (weight := float(step.weight)) > len(growths):
        report(
            f"the loss_fn of the pipeline returns a mean, which the step's weight of {weight:g} would "
            "divide again: return the sum over the microbatch, as with reduction='sum'"
        )


def growth_of(loss: Tensor, loss_fn: Callable[[Any, Any], Tensor], output: Any, target: Any) -> float:
    """Return by which factor ``loss_fn`` grows when the first sample is given twice, or NaN if unknown.
    One sample needs little memory, and an eager call leaves the compiled function as it is."""

    def loss_of(copies: int) -> float:
        given = tree_map(
            lambda one: torch.cat([one[:1]] * copies) if isinstance(one, Tensor) else one, (output, target)
        )
        return float(loss_fn(*given))

    with suppress(Exception):  # whatever the script's function makes of another shape
        # A mean that is multiplied by a fixed size of the microbatch is a sum, and would not grow.
        is_product = type(loss.grad_fn).__name__.startswith("MulBackward")
        if is_product and getattr(loss.grad_fn, "_saved_other", 0) > 1:
            return float("nan")
    with (
        suppress(Exception),
        torch.no_grad(),
        torch.compiler.set_stance("force_eager"),
        random_state_kept(loss.device),
    ):
        return loss_of(2) / loss_of(1)
    return float("nan")
