"""Turns the data of a training script into the batches that each plan assigns to a rank (docs/data.md)."""

from .choose import feed_of
from .damage import SampleError
from .drawn import RandomBatches
from .feed import Batch, Feed, Share
from .mixture import Mixture
from .repeated import Repeated
from .shards import Sharded
from .token_file import TokenFile

__all__ = [
    "Batch",
    "Feed",
    "Mixture",
    "RandomBatches",
    "Repeated",
    "SampleError",
    "Sharded",
    "Share",
    "TokenFile",
    "feed_of",
]
