"""Checks a Trainer's all-reduce: the random projections of the gradients must add up to those of the sum."""

import math
from collections.abc import Iterator, Sequence
from typing import Final

from .findings import Aspect, Finding
from .history import Step, Whole, whole_of

FLOAT32: Final = 1e-4  # the tolerance, relative to the norms of the addends
ROUNDED: Final = 3e-2  # where the all-reduce sends 16 bits
NO_OVERFLOW: Final = 1e4  # addends of a smaller norm have a finite sum, even in float16


def wrong_sums(steps: Sequence[Step], is_rounded: bool, held: set[Step]) -> Iterator[Finding]:
    """Yield a finding for each step whose all-reduce was wrong, and add the correct steps to ``held``.

    Steps whose gradients were not observed, are all zero or are not finite prove nothing. ``is_rounded`` says
    that the all-reduce sends 16-bit values, which need a wider tolerance.
    """
    for step in filter(_is_observed, steps):
        tolerance = ROUNDED if is_rounded or _adds_in_16_bits(step) else FLOAT32
        if text := _wrong_bucket(step, tolerance) or _wrong_mean(step):
            yield Finding(Aspect.SUMS, step.number, text)
        elif 0 < sum(bucket.norm for each in step.addends for bucket in each.buckets) < math.inf:
            held.add(step)


def _adds_in_16_bits(step: Step) -> bool:
    """Return whether a rank may have added a retry's gradients to its earlier ones in bfloat16."""
    return step.view.first.coarse and len({each.attempt.pid for each in step.addends}) < len(step.addends)


def _is_observed(step: Step) -> bool:
    ranks = {(each.attempt.replica, each.attempt.position) for each in step.addends}
    wanted = {(replica, position) for replica in step.view.first.shares for position in step.view.updates}
    has_buckets = all(each.buckets for each in step.addends)
    return bool(wanted) and wanted <= ranks and has_buckets and step.view.is_complete


def _wrong_mean(step: Step) -> str:
    for position, update in step.view.updates.items():
        got, expected = update.mean
        if not math.isclose(got, expected, rel_tol=ROUNDED if update.coarse else FLOAT32):
            norms = f"norm {got:.3g}, not {expected:.3g}"
            return f"the gradients at rank {position} are not their sum divided by its weight ({norms})"
    return ""


def _wrong_bucket(step: Step, tolerance: float) -> str:
    for position, update in step.view.updates.items():
        own = [each.buckets for each in step.addends if each.attempt.position == position]
        for bucket, (total, *addends) in enumerate(zip(update.sums, *own, strict=False)):
            expected = Whole((), tuple(map(sum, zip(*(each.sketch for each in addends), strict=True))))
            scale = sum(each.norm for each in addends)
            got = whole_of([total])
            is_comparable = math.isfinite(scale + got.norm) or scale < NO_OVERFLOW
            if is_comparable and got.distance(expected) > scale * tolerance:
                norms = f"off by about {got.distance(expected):.2g}, at a norm of {expected.norm:.3g}"
                return (
                    f"bucket {bucket} at rank {position} is not the sum of the replicas' gradients ({norms})"
                )
    return ""
