"""Predicts when a backward pass has finished each bucket, and in which order all ranks reduce the buckets.

Collectives are matched by their order. So, as in DDP's reducer, a bucket that is full waits for all that come
before it, and the order is the one in which earlier passes have finished them. Unlike DDP, this does not
regroup the parameters, because the buckets are a part of a job's identity.

A pass adds to a gradient once if the parameter is in its graph, also if it is tied or used twice. Reentrant
checkpointing runs further passes that the graph does not show. Those are known only from earlier steps.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import itemgetter
from typing import Any, Final

from torch import Tensor
from torch.autograd.function import BackwardCFunction

from ftruntime.train.model.bucket_groups import Group
from ftruntime.train.torch_internals import tree_leaves

CUSTOM: Final = -1


class BucketQueue:
    """Counts the gradients that the buckets ``groups`` still await in a backward pass.

    numbers:      the number of each parameter by its ``id``, which is much quicker to hash than a tensor
    bucket_of:    the bucket of each such number
    uses:         the numbers in the order of all their uses in the pass's graph, with ``CUSTOM`` for each
                  custom function. Other operators may differ with the input, as attention does with a mask
    order:        the buckets in the order of their all-reduces
    finished_at:  for each bucket, the most gradients that any pass had computed when it last added to it
    """

    def __init__(self, groups: Sequence[Group]) -> None:
        params = (piece.param for group in groups for piece in group.pieces)
        self.numbers = {id(param): number for number, param in enumerate(params)}
        self.bucket_of = [bucket for bucket, group in enumerate(groups) for _ in group.pieces]
        self.uses: list[int] = []
        self.order = list(range(len(groups)))
        self.finished_at = [0] * len(groups)
        self._operators: set[str] = set()
        self._nested = [0] * len(self.numbers)  # the most gradients that each has had from nested passes
        self._awaited: list[int] = []
        self._awaited_in: list[int] = []
        self._arrivals = 0

    def begin_pass(self, root: Any) -> bool:
        """Await the gradients of ``root``. Returns whether earlier passes have had all of its operators."""
        known = len(self._operators)
        self.uses = self._walk(root)
        used = set(self.uses)
        self._awaited = [count + (number in used) for number, count in enumerate(self._nested)]
        self._awaited_in = [0] * len(self.order)
        for bucket, count in zip(self.bucket_of, self._awaited, strict=True):
            self._awaited_in[bucket] += count
        self._arrivals = 0
        return len(self._operators) == known

    def _walk(self, root: Any) -> list[int]:
        """Return ``uses``, and note the operators. This visits every node in every step."""
        roots = (one.grad_fn for one in tree_leaves(root) if isinstance(one, Tensor))
        nodes: list[Any] = list(dict.fromkeys(filter(None, roots)))
        seen = {None, *nodes}
        uses = []
        for node in nodes:
            if isinstance(node, BackwardCFunction):
                uses.append((node._sequence_nr(), CUSTOM))
            for child, _ in node.next_functions:
                if child in seen:
                    continue
                if type(child).__name__ != "AccumulateGrad":
                    seen.add(child)
                    nodes.append(child)
                elif (number := self.numbers.get(id(child.variable))) is not None:
                    uses.append((node._sequence_nr(), number))
        self._operators.update([node.name() for node in nodes])
        return [number for _, number in sorted(uses, key=itemgetter(0))]

    def arrived(self, number: int) -> None:
        """Count a gradient of a parameter. If it was not awaited, later passes await one more."""
        bucket = self.bucket_of[number]
        if self._awaited[number]:
            self._awaited[number] -= 1
            self._awaited_in[bucket] -= 1
        else:
            self._nested[number] += 1
        self._arrivals += 1
        self.finished_at[bucket] = max(self.finished_at[bucket], self._arrivals)

    def is_full(self, bucket: int) -> bool:
        return not self._awaited_in[bucket]

    def reorder(self, finished_at: Sequence[int]) -> None:
        """Sort the buckets by the largest ``finished_at`` of all ranks."""
        self.order = sorted(range(len(finished_at)), key=finished_at.__getitem__)
