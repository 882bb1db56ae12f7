"""Chooses the order in which a round sums the gradient buckets (design 3.4).

Only a backward pass shows the order in which it finishes them. So each replica publishes what it has seen,
and each plan names one order for all of its members. No sum depends on that order, since every bucket is cut
and summed by itself. The ring and ``BucketReady`` count buckets by their places in it.
"""

from collections.abc import Sequence

import msgspec

from .config import Ftar
from .geometry import Geometry
from .plan import Plan
from .record import Record


def chosen_order(records: Sequence[Record | None]) -> tuple[int, ...]:
    """Return ``Plan.bucket_order`` for the members that have ``records``, contributors first."""
    orders = (record.bucket_order for record in records if record is not None)
    return next(filter(None, orders), ()) if len(records) > 1 else ()


def order_of(plan: Plan, buckets: int) -> list[int]:
    """Return a rank's buckets in the order of ``plan``. It may have more or fewer than its leader."""
    named = plan.bucket_order
    return [bucket for bucket in named if bucket < buckets] + list(range(len(named), buckets))


def shape_of(ftar: Ftar, plan: Plan, members: int) -> Geometry:
    """Return how the round ``plan`` chunks its gradients in a ring of ``members``."""
    if plan.bucket_order:
        sizes = tuple(ftar.buckets[bucket] for bucket in order_of(plan, len(ftar.buckets)))
        ftar = msgspec.structs.replace(ftar, buckets=sizes)
    return ftar.shape(members)
