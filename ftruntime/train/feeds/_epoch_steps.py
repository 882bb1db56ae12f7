"""Counts a job's steps for ``job_size``, and keeps the job as long as that count, whatever its seed.

``job_size`` cannot know the job's seed, and a sampler that packs random samples into batches makes more of
them with one seed than with another. A schedule such as OneCycleLR fails in a step that it has not counted.
So a new job takes the first seed, of those that follow from the script's, with which the count holds.
Restarts find that seed in the job.
"""

from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from ftruntime.data.order import random_bits
from ftruntime.observe import say

from ._progress import Progress
from .custom_sampler import MOST_LISTED_SAMPLES, ReplayedOrder
from .feed import Feed
from .indexed import IndexedFeed
from .samplers import Order, order_of, whole_batches_of

MOST_SEEDS: Final = 1000


class _Count(NamedTuple):
    """The ``steps`` of so many ``epochs``. For 0 epochs, they are ``JobSize.steps_per_epoch``."""

    global_batch: int
    epochs: int
    steps: int


_counts = WeakKeyDictionary[Any, _Count]()  # of the loaders whose steps the script has asked for


def count_steps(feed: IndexedFeed, global_batch: int, epochs: int) -> int:
    """Return the steps of a new job with so many ``epochs``, or for 0 an upper bound for one epoch."""
    count = _Count(global_batch, epochs, _steps(feed, feed._order, global_batch, epochs))
    if epochs or not (feed._loader in _counts and _counts[feed._loader].epochs):
        _counts[feed._loader] = count
    return count.steps * feed.repeats


def _steps(feed: IndexedFeed, order: Order | ReplayedOrder, global_batch: int, epochs: int) -> int:
    if not epochs:  # with the empty places, and the rows of ``drop_last``, which a stored job may train
        places = max(order.size, order.places) if isinstance(order, ReplayedOrder) else order.size
    elif isinstance(order, ReplayedOrder):
        places = order.planned(epochs)
    else:
        layout = whole_batches_of(feed._loader)
        places = epochs * (order.size if layout is None else layout.count_places(order.size))
    return -(-(places - feed.dropped(places) * bool(epochs)) // global_batch)


def order_seed(feed: Feed, seed: int) -> int:
    """Return the seed of the order for a new job whose script has set ``seed``."""
    if not (seed and isinstance(feed, IndexedFeed) and isinstance(feed._order, ReplayedOrder)):
        return seed
    if (count := _counts.get(feed._loader)) is None:
        return seed
    samples = (sum(feed._order.batch_sizes) or feed.epoch_size) * max(count.epochs, 1)
    progress, lengths = Progress(), []
    for attempt in range(min(MOST_SEEDS, 1 + MOST_LISTED_SAMPLES // samples)):
        progress.report(f"looking for an order with the steps that job_size has counted: attempt {attempt}")
        derived = random_bits(seed, attempt) if attempt else seed
        order = order_of(feed._loader, derived, feed._shares)
        lengths.append(_steps(feed, order, count.global_batch, count.epochs))
        if lengths[-1] == count.steps:
            return derived
    counted = f"job_size has counted {count.steps * feed.repeats} steps, but with the seed {seed}"
    if count.epochs:
        say(
            f"{counted} the job would have {lengths[0] * feed.repeats}, so its order is that of the seed 0: "
            "for another order, give the loader a generator= with a seed"
        )
        return 0
    say(
        f"{counted} the first epoch has {lengths[0] * feed.repeats}: for an exact count, give the loader a "
        "generator= with that seed"
    )
    return seed
