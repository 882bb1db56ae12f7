"""Follows a backward pass that may be the step's last, and says when the all-reduce of each bucket may start.

Note [The order of collectives]
A second NCCL communicator would take memory, and needs one order of launches at all ranks just as well. So
the buckets use the replica's group, as may any hook or operator of the script, in any step. All ranks must
therefore start each bucket at the same place in their passes:

1. Only a pass that all ranks are known to run starts buckets, and only if they use their parameters alike.
2. A *tick* is the arrival of a gradient of that graph, or the end of a nested pass. Buckets start at ticks.
3. What only one rank knows, its memory and the gradients of its nested passes, decides nothing at once. It
   goes into the first tick of each bucket, on which the ranks agree after a step.
"""

import zlib
from collections import Counter, deque
from collections.abc import Callable, Iterator
from operator import itemgetter
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor
from torch.autograd.function import BackwardCFunction

from ftruntime.train.model.replica_collectives import is_quick_on_host
from ftruntime.train.torch_internals import tree_leaves

from ._bucket_queue import NEVER, BucketQueue
from .loss_scale import Number

CUSTOM: Final = -1  # stands for a custom function among the numbers of parameters


class WatchedPass:
    """Counts the gradients of the pass of ``root``, which runs on ``stream``, and tells ``queue`` of them.

    factors:   the ``rescale`` and the ``unit`` for ``Reducer.start_early``
    is_known:  whether earlier passes have had all of its operators. A new one may do anything
    is_armed:  whether it is known, and is expected to be the step's last. Other passes are only observed
    depth:     how many nested passes are running
    obstacle:  why it starts none of the planned buckets
    """

    def __init__(
        self,
        queue: BucketQueue,
        root: Any,
        stream: torch.Stream | None,
        factors: tuple[Number, Number],
        *,
        is_last: bool,
        is_alone: bool,
    ) -> None:
        self._queue = queue
        self._stream = stream
        self._is_on_one_stream = True
        self._is_alone = is_alone
        self.factors = factors
        self._uses, operators = _walk(root, queue.numbers)
        self.is_known = operators <= queue.operators
        self.is_armed = is_last and self.is_known
        queue.operators |= operators
        used = {number for _, number in self._uses} - {CUSTOM}
        # The gradients to come, for each parameter and each bucket. Only one rank can count on nested ones.
        self._awaited = [count + (number in used) for number, count in enumerate(queue.nested)]
        self._awaited_in = [0] * len(queue.order)
        for number, bucket in enumerate(queue.bucket_of):
            self._awaited_in[bucket] += self._awaited[number] if is_alone else number in used
        self._planned = deque(queue.first_ticks.items() if self.is_armed else ())
        self._comparison: _Comparison | None = None
        self._arrivals = self._tick = self.depth = 0
        self.obstacle = ""

    def hold_back(self, obstacle: str) -> None:
        """Start no bucket in this pass."""
        self.obstacle = self.obstacle or obstacle
        self._planned.clear()

    def compare_graphs(self, device: torch.device) -> None:
        """Begin to compare with all ranks in which order the pass uses parameters and custom functions. Other
        operators may differ with the input, as attention does with a mask."""
        numbers = [number for _, number in sorted(self._uses, key=itemgetter(0))]
        self._comparison = _Comparison(zlib.crc32(repr(numbers).encode()) if self._planned else None, device)

    def is_mostly_one_node(self) -> bool:
        """Return whether one node of the graph yields over half of all gradients."""
        by_node = Counter(node for node, number in self._uses if number != CUSTOM)
        return 2 * max(by_node.values(), default=0) > by_node.total()

    def arrived(self, number: int, stream: torch.Stream | None) -> None:
        """Count a gradient of a parameter. If it was not awaited, later passes await one more."""
        queue = self._queue
        bucket = queue.bucket_of[number]
        if was_awaited := self._awaited[number] > 0:
            self._awaited[number] -= 1
        else:
            queue.nested[number] += 1
        self._awaited_in[bucket] -= was_awaited if self._is_alone else not self.depth
        self._is_on_one_stream &= stream == self._stream
        self._arrivals += 1
        queue.finished_at[bucket] = max(queue.finished_at[bucket], self._arrivals)
        if self.depth:
            queue.nested_ticks[bucket] = max(queue.nested_ticks[bucket], self._tick + 1)

    def tick(self) -> Iterator[int]:
        """Count a tick unless a nested pass is running, and yield the buckets that start at it."""
        if self.depth:
            return
        self._tick += 1
        while self._planned and self._is_due(*self._planned[0]) and self._may_start():
            yield self._planned.popleft()[0]

    def rest(self) -> Iterator[int]:
        """Yield the planned buckets that have not started. All ranks have then started the same."""
        while self._may_start():
            yield self._planned.popleft()[0]

    def _is_due(self, bucket: int, first_tick: int) -> bool:
        return self._awaited_in[bucket] <= 0 and self._tick >= first_tick and self._is_on_one_stream

    def _may_start(self) -> bool:
        if self._comparison is not None and (difference := self._comparison.difference()):
            self.hold_back(difference)
        self._comparison = None
        return bool(self._planned)


class _Comparison:
    """Compares the ranks' digests in the background. A rank that starts no bucket gives None."""

    def __init__(self, digest: int | None, device: torch.device) -> None:
        place = torch.device("cpu") if is_quick_on_host() else device
        extremes = torch.full((2,), NEVER if digest is None else digest, dtype=torch.int64, device=place)
        if digest is not None:
            extremes[1:].neg_()
        handle = dist.all_reduce(extremes, dist.ReduceOp.MAX, async_op=extremes.is_cpu)
        self._extremes = extremes.to("cpu", non_blocking=True)
        if extremes.is_cpu:
            assert handle is not None
            self._wait: Callable[[], object] = handle.wait
        else:
            self._wait = torch.accelerator.current_stream(device).record_event().synchronize

    def difference(self) -> str:
        """Return why no bucket may start, or "". It waits until all ranks have begun the pass, by when the
        device has a bucket's kernels queued."""
        self._wait()
        highest, lowest = self._extremes.tolist()
        if highest == NEVER:
            return "a rank's step has new operators, or may need more memory than any before"
        return "" if highest == -lowest else "the ranks use different parameters"


def _walk(root: Any, numbers: dict[int, int]) -> tuple[list[tuple[int, int]], set[str]]:
    """Return each use of a parameter or a custom function in the graph of ``root``, as the node's sequence
    number and the parameter's number, and the names of all operators. It visits every node in every step."""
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
            elif (number := numbers.get(id(child.variable))) is not None:
                uses.append((node._sequence_nr(), number))
    return uses, {node.name() for node in nodes}
