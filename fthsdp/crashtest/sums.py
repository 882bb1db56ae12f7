"""Checks the all-reduce of a Trainer. Sketches are linear, so those of the addends give that of the sum."""

from __future__ import annotations

import math
from typing import Final

from .history import Step, Whole, whole_of

FLOAT32: Final = 1e-4  # the tolerance, relative to the norms of the addends
ROUNDED: Final = 3e-2  # where the all-reduce sends 16 bits


def wrong_sum(step: Step, is_rounded: bool) -> str | None:
    """Return which bucket of ``step`` is not the sum of its addends, "" if all are, or None if they were not
    all observed."""
    updates = step.view.updates
    ranks = {(each.attempt.replica, each.attempt.position) for each in step.addends if each.buckets}
    wanted = {(replica, position) for replica in step.view.first.shares for position in updates}
    if not (
        wanted and wanted <= ranks and step.view.is_complete and all(each.buckets for each in step.addends)
    ):
        return None
    for position, update in updates.items():
        own = [each.buckets for each in step.addends if each.attempt.position == position]
        for bucket, (total, *addends) in enumerate(zip(update.sums, *own, strict=False)):
            expected = Whole((), tuple(map(sum, zip(*(each.sketch for each in addends), strict=True))))
            scale = sum(each.norm for each in addends)
            got = whole_of([total])
            if math.isfinite(scale + got.norm) and got.distance(expected) > scale * (
                ROUNDED if is_rounded else FLOAT32
            ):
                norms = f"norm about {got.norm:.3g}, not {expected.norm:.3g}"
                return (
                    f"bucket {bucket} at rank {position} is not the sum of the replicas' gradients ({norms})"
                )
    return ""
