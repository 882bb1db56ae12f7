"""Invariant 13, constant batch: every step trains exactly replicas x samples_per_step samples.

It applies only to jobs with ``batch: constant``, and counts the samples in each plan. ``exactly_once`` checks
that the devices follow the plans.
"""

from .entries import Entry
from .invariant import Invariant
from .world import HeadView


class ConstantBatch(Invariant):
    name = "constant_batch"

    def on_head(self, e: Entry, head: HeadView) -> None:
        book, config = head.opens, self.world.config
        if book is None or book.kind != "train":
            return
        self.checked += 1
        wanted = config.replicas * config.samples_per_step
        if book.samples() != wanted:
            self.fail(f"round {book.round} has {book.samples()} samples, not {wanted}", e, round=book.round)
