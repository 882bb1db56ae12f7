"""Warns if a pipeline's loss function returns a mean, which the runtime would average again.

It inspects the last operations of each loss's autograd graph, before the backward pass frees their constants.
A loss that may be a sum is accepted, and so is a compiled one, whose operations are hidden.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import torch
from torch import Tensor

from ftruntime.observe import say
from ftruntime.train._torch_patches import after_pipeline_loss

from .loss_graphs import is_mean
from .step import Step

MAX_NODES: Final = 1000
LINEAR: Final = ("ToCopyBackward0", "NegBackward0", "AddBackward0", "SubBackward0")


@contextmanager
def pipeline_means_noticed(step: Step) -> Iterator[None]:
    """Examine the losses that pipeline schedules compute inside the block, which is the body of ``step``.

    The body may also construct the schedule. Warns at the last stage if the losses are means.
    """
    pipelining = sys.modules.get("torch.distributed.pipelining.schedules")
    if pipelining is None:
        yield
        return
    losses = Losses()
    with after_pipeline_loss(pipelining, losses.add):
        yield
    losses.check(step.weight)


class Losses:
    """Collects the terms of one step's losses, to decide whether they are means."""

    def __init__(self) -> None:
        self._means = 0
        self._has_other_terms = False
        self._divisors: list[float] = []  # of sums that are divided by what may be their number of items

    def add(self, loss: Any, target: Any) -> None:
        """Record the terms of one microbatch's loss. A mean still counts as a mean if it is scaled down or
        added to other means."""
        nodes = [getattr(loss, "grad_fn", None)]
        labels = target.numel() if isinstance(target, Tensor) else 0
        for _ in range(MAX_NODES):
            if not nodes:
                return
            node: Any = nodes.pop()
            if _averages_samples(node):
                self._means += 1
            elif divisor := _count_divided_by(node, labels):
                self._divisors.append(divisor)
            elif abs(_factor(node)) <= 1:
                nodes += [child for child, _ in node.next_functions if child is not None]
            else:
                break
        self._has_other_terms = True

    def check(self, weight: Tensor | float) -> None:
        """Warn if the losses are means that the step's ``weight`` would divide again.

        Means are accepted if ``weight`` is at most their number, so that each counts as one item. A sum
        divided by a count is taken for a mean only if all such counts add up to ``weight``.
        """
        terms = self._means + len(self._divisors)
        if self._has_other_terms or not terms or (items := float(weight)) <= terms:
            return
        if not self._divisors or math.isclose(sum(self._divisors), items, rel_tol=1e-5):
            say(
                f"the loss_fn of the pipeline returns a mean, which the step's weight of {items:g} would "
                "divide again: return the sum over the microbatch, as with reduction='sum'"
            )


def _averages_samples(node: Any) -> bool:
    """Return whether the autograd ``node`` is a mean over samples. A mean of one element, or a mean of
    ``x.sum(0)``, does not count, because its input may already be a sum over the samples."""
    if not is_mean(node) and type(node).__name__ != "MeanBackward1":
        return False
    source = node.next_functions[0][0]
    summed = type(source).__name__ == "SumBackward1" and 0 in source._saved_dim
    return not summed and getattr(node, "_saved_self_sym_numel", 0) != 1


def _count_divided_by(node: Any, labels: int) -> float:
    """Return the divisor if ``node`` divides by a count, as in ``/ mask.sum()`` or ``/ target.numel()``.

    Otherwise return 0. Halving a squared error, for example, does not make it a mean.
    """
    if type(node).__name__ != "DivBackward0" or node.next_functions[1][0] is not None:
        return 0.0
    divisor = _operand(node)
    if isinstance(divisor, Tensor):
        return float(divisor) if divisor.numel() == 1 else 0.0
    return float(divisor) if divisor == labels > 2 else 0.0


def _factor(node: Any) -> float:
    """Return the constant by which ``node`` multiplies its inputs, or infinity if it is not linear."""
    name = type(node).__name__
    if name in LINEAR:
        return float(getattr(node, "_saved_alpha", 1))
    if name.startswith(("MulBackward", "DivBackward")) and isinstance(other := _operand(node), int | float):
        return other if name.startswith("Mul") or not other else 1 / other
    return math.inf


def _operand(node: Any) -> Any:
    """Return the second operand of ``node``, as a Python number if the script gave one. Autograd saves such a
    number as a tensor, which differs from a real tensor only in how its dtype is promoted."""
    other = getattr(node, "_saved_other", None)
    if isinstance(other, Tensor) and other.dtype in (torch.int64, torch.float64):
        narrow = torch.empty((), dtype=torch.float32 if other.is_floating_point() else torch.int32)
        if torch.result_type(other, narrow) == narrow.dtype:
            return other.item()
    return other
