"""Keeps what earlier steps have shown about when the all-reduce of each bucket can start.

Collectives are matched by their order. So, as in DDP's reducer, a bucket that is full waits for all that come
before it, and the order is the one in which earlier passes have finished them. Unlike DDP, this does not
regroup the parameters, because the buckets are a part of a job's identity.

A pass adds to a gradient once if the parameter is in its graph, also if it is tied or used twice. Reentrant
checkpointing runs further passes that the graph does not show. Those are known only from earlier steps.
"""

from collections.abc import Sequence
from itertools import accumulate, takewhile
from typing import Final

from ftruntime.train.model.bucket_groups import Group
from ftruntime.train.model.replica_collectives import largest_each

MAX_WITHDRAWALS: Final = 4  # each costs an all-reduce
NEVER: Final = 1 << 40  # a tick that no pass reaches


class BucketQueue:
    """Holds the predictions for the buckets ``groups``. ``_watched_pass`` says what a tick is.

    numbers:       the number of each parameter by its ``id``, which is much quicker to hash than a tensor
    bucket_of:     the bucket of each such number

    This rank's passes add to these:

    operators:     the names of all nodes of their graphs
    finished_at:   for each bucket, the most gradients that any pass had computed when it last added to it
    nested:        the most gradients that each parameter has had from nested passes
    nested_ticks:  by which tick nested passes have finished each bucket

    All ranks agree on these:

    order:         the buckets in the order of their all-reduces
    most_passes:   the most passes that any rank has run for the last microbatch of a step
    withdrawals:   in how many steps a prediction was wrong
    is_off:        whether all later steps reduce their buckets after the body
    first_ticks:   the earliest tick of each bucket that fits into the free memory, in their order
    """

    def __init__(self, groups: Sequence[Group]) -> None:
        params = (piece.param for group in groups for piece in group.pieces)
        self.numbers = {id(param): number for number, param in enumerate(params)}
        self.bucket_of = [bucket for bucket, group in enumerate(groups) for _ in group.pieces]
        self.operators: set[str] = set()
        self.finished_at = [0] * len(groups)
        self.nested = [0] * len(self.numbers)
        self.nested_ticks = [0] * len(groups)
        self.order = list(range(len(groups)))
        self.most_passes = 0
        self.withdrawals = 0
        self.is_off = False
        self.first_ticks: dict[int, int] = {}
        self.bucket_bytes: Sequence[int] = ()  # that each takes if it starts early

    def learn(self, finished_at: Sequence[int], passes: int, was_wrong: bool, is_written: bool) -> None:
        """Take what the ranks have agreed on after a step."""
        self.order = sorted(range(len(finished_at)), key=finished_at.__getitem__)
        self.most_passes = max(self.most_passes, passes)
        self.withdrawals += was_wrong
        self.is_off = is_written or self.withdrawals == MAX_WITHDRAWALS

    def plan(self, bucket_bytes: Sequence[int], free_bytes: int) -> None:
        """Agree on the buckets that fit at all ranks, and on their first ticks."""
        self.bucket_bytes = bucket_bytes
        held = zip(self.order, accumulate(bucket_bytes[bucket] for bucket in self.order), strict=True)
        ticks = largest_each(*(self.nested_ticks[at] if size <= free_bytes else NEVER for at, size in held))
        self.first_ticks = dict(zip(self.order, takewhile(lambda tick: tick < NEVER, ticks), strict=False))

    @property
    def planned_bytes(self) -> int:
        return sum(self.bucket_bytes[bucket] for bucket in self.first_ticks)
