"""Keeps the first epoch as long as ``job_size`` has said, although it cannot know the job's seed.

A sampler that packs random samples into batches makes more of them with one seed than with another. A
schedule such as OneCycleLR fails in a step that it has not counted. So a new job takes the first seed, of
those that follow from the script's, with which the count holds. Restarts find that seed in the job.
"""

from __future__ import annotations

from typing import Any, Final
from weakref import WeakKeyDictionary

from ftruntime.data.order import random_bits
from ftruntime.observe import say

from ._progress import Progress
from .custom_sampler import ReplayedOrder
from .feed import Feed
from .indexed import IndexedFeed
from .samplers import Order, order_of

MOST_SEEDS: Final = 1000
MOST_LISTED_SAMPLES: Final = 10_000_000  # a limit in seconds would make the order depend on the host

_global_batches = WeakKeyDictionary[Any, int]()  # of the loaders whose steps the script has asked for


def steps_per_epoch(feed: IndexedFeed, global_batch: int) -> int:
    _global_batches[feed._loader] = global_batch
    return _steps(feed._order, global_batch) * feed.repeats


def _steps(order: Order | ReplayedOrder, global_batch: int) -> int:
    """Count an epoch's empty places, and the rows of ``drop_last``, which a stored job may train."""
    places = max(order.size, order.places) if isinstance(order, ReplayedOrder) else order.size
    return -(-places // global_batch)


def order_seed(feed: Feed, seed: int) -> int:
    """Return the seed of the order for a new job whose script has set ``seed``."""
    if not (seed and isinstance(feed, IndexedFeed) and isinstance(feed._order, ReplayedOrder)):
        return seed
    if not (batch := _global_batches.get(feed._loader)):
        return seed
    counted = _steps(feed._order, batch)
    samples = sum(feed._order.batch_sizes) or feed.epoch_size
    progress, lengths = Progress(), []
    for attempt in range(min(MOST_SEEDS, 1 + MOST_LISTED_SAMPLES // samples)):
        progress.report(f"looking for an order with the steps that job_size has counted: attempt {attempt}")
        derived = random_bits(seed, attempt) if attempt else seed
        lengths.append(_steps(order_of(feed._loader, derived, feed._shares), batch))
        if lengths[-1] == counted:
            return derived
    say(
        f"job_size has counted {counted * feed.repeats} steps, but with the seed {seed} the first epoch has "
        f"{lengths[0] * feed.repeats}: for an exact count, give the loader a generator= with that seed"
    )
    return seed
