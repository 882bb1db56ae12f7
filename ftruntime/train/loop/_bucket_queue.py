"""Predicts when a backward pass has finished each bucket, and in which order all ranks reduce the buckets.

Collectives are matched by their order. So, as in DDP's reducer, a bucket that is full waits for all that come
before it, and the order is the one in which earlier passes have finished them. Unlike DDP, this does not
regroup the parameters, because the buckets are a part of a job's identity.

A pass adds to a gradient once if the parameter is in its graph, also if it is tied or used twice. Reentrant
checkpointing runs further passes that the graph does not show. Those are known only from earlier steps.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any, Final

from torch import Tensor
from torch.autograd.function import BackwardCFunction

from ftruntime.train.model.bucket_groups import Group

from .loss_graphs import nodes_of

LONG_DELAY: Final = 0.1  # of a pass, for the mean element; it is 0.5 if all buckets wait for the pass's end


def graph_uses(root: Any, numbers: Mapping[Tensor, int]) -> list[int]:
    """Return the ``numbers`` of the parameters in the order of all their uses in the graph of ``root``, with
    -1 for each custom function. Other operators may differ with the input, as attention does with a mask."""
    uses = []
    for node in sorted(nodes_of(root), key=lambda node: node._sequence_nr()):
        if isinstance(node, BackwardCFunction):
            uses.append(-1)
        for child, _ in node.next_functions:
            if type(child).__name__ == "AccumulateGrad" and child.variable in numbers:
                uses.append(numbers[child.variable])
    return uses


class BucketQueue:
    """Counts the gradients that the buckets ``groups`` still await in a backward pass.

    order:        the buckets in the order of their all-reduces
    finished_at:  for each bucket, the most gradients that any pass had computed when it last added to it
    """

    def __init__(self, groups: Sequence[Group]) -> None:
        self.bucket_of: dict[Tensor, int] = {p.param: at for at, one in enumerate(groups) for p in one.pieces}
        self.order = list(range(len(groups)))
        self.finished_at = [0] * len(groups)
        self._elements = [group.elements for group in groups]
        self._last_of: dict[int, Tensor] = {}  # the parameter that has last added to each bucket
        self._operators: set[str] = set()
        self._nested = Counter[Tensor]()  # the most gradients that a parameter has had from nested passes
        self._awaited = Counter[Tensor]()
        self._awaited_in = Counter[int]()
        self._arrivals = 0

    def begin_pass(self, root: Any) -> bool:
        """Await the gradients of ``root``. Returns whether earlier passes have had all of its operators."""
        known = len(self._operators)
        self._awaited = self._nested.copy()
        for node in nodes_of(root):
            self._operators.add(name := node.name())
            if name == "torch::autograd::AccumulateGrad" and node.variable in self.bucket_of:
                self._awaited[node.variable] += 1
        self._awaited_in.clear()
        for param, count in self._awaited.items():
            self._awaited_in[self.bucket_of[param]] += count
        self._arrivals = 0
        return len(self._operators) == known

    def arrived(self, param: Tensor) -> None:
        """Count a gradient of ``param``. If it was not awaited, later passes await one more."""
        bucket = self.bucket_of[param]
        if self._awaited[param]:
            self._awaited[param] -= 1
            self._awaited_in[bucket] -= 1
        else:
            self._nested[param] += 1
        self._arrivals += 1
        self._last_of[bucket] = param
        self.finished_at[bucket] = max(self.finished_at[bucket], self._arrivals)

    def is_full(self, bucket: int) -> bool:
        return not self._awaited_in[bucket]

    def reorder(self, finished_at: Sequence[int]) -> None:
        """Sort the buckets by the largest ``finished_at`` of all ranks."""
        self.order = sorted(range(len(finished_at)), key=finished_at.__getitem__)

    def blocker(self) -> Tensor | None:
        """Return a parameter whose gradient comes so late that it delays many full buckets, or None.

        Only a replica's own ranks follow ``order``. Buckets go to other replicas in the order of their
        numbers, because a round's plan has no other.
        """
        leaves_at = accumulate(self.finished_at, max)
        delays = Counter[int]()  # by the bucket that is awaited
        for elements, finished, leaves in zip(self._elements, self.finished_at, leaves_at, strict=True):
            if finished:
                delays[self.finished_at.index(leaves)] += elements * (leaves - finished)
        if delays.total() <= LONG_DELAY * sum(self._elements) * max(self.finished_at):
            return None
        return self._last_of[delays.most_common(1)[0][0]]
