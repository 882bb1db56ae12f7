"""The limits that decide how many requests a rank makes to an object store."""

from typing import Final

STREAM_BYTES: Final = 1 << 30  # a rank writes one file for each so many bytes, all at the same time
MAX_STREAMS: Final = 8
RANGES: Final = 4  # requests in which a rank reads its tensors from an object store, if they fit
RANGE_BYTES: Final = 256 << 20  # the largest of those: the client holds a whole answer in memory
MOST_PEERS: Final = 4  # with whose baselines a new replica compares its warm-up
