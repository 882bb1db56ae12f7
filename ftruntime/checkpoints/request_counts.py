"""The limits that decide how many requests a rank makes to an object store, and the counts that follow.

The counts are for a rank of a large replica. They leave out the few dozen requests that only a leader makes.
"""

import math
from typing import Final

from .object_path import PART_BYTES

STREAM_BYTES: Final = 1 << 30  # a rank writes one file for each so many bytes, all at the same time
MAX_STREAMS: Final = 8
RANGES: Final = 4  # requests in which a rank reads its tensors from an object store, if they fit
RANGE_BYTES: Final = 256 << 20  # the largest of those: the client holds a whole answer in memory
MOST_PEERS: Final = 4  # with whose baselines a new replica compares its warm-up
DESCRIBING_READS: Final = 6  # of the files that locate, describe and verify a rank's tensors


def _files(state_bytes: int) -> int:
    return min(MAX_STREAMS, 1 + state_bytes // STREAM_BYTES)


def save_requests(state_bytes: int) -> int:
    """Count the requests that write a rank's tensors, its index and its checksums. An upload in several parts
    also has a request that begins it and one that completes it."""
    files = _files(state_bytes)
    parts = math.ceil(state_bytes / files / PART_BYTES)
    return files * (1 if parts <= 1 else parts + 2) + 2


def restore_requests(state_bytes: int) -> int:
    """Return the most requests that a rank needs to read its own part of a checkpoint."""
    files = _files(state_bytes)
    return DESCRIBING_READS + max(RANGES, files * math.ceil(state_bytes / files / RANGE_BYTES))


def admission_requests(replicas: int) -> int:
    """Count the requests of a rank's first start: it reads its baseline, writes it before and after the
    comparison, and reads those of its peers. A single replica has no such test."""
    return 3 + min(MOST_PEERS, replicas - 1) if replicas > 1 else 0
