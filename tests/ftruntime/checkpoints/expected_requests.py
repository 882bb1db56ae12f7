"""Counts the requests that a rank of a large replica should make to an object store."""

import math

from ftruntime.checkpoints import object_path, request_counts

DESCRIBING_READS = 6  # of the files that locate, describe and verify a rank's tensors


def _files(state_bytes: int) -> int:
    return min(request_counts.MAX_STREAMS, 1 + state_bytes // request_counts.STREAM_BYTES)


def save_requests(state_bytes: int) -> int:
    """Count the requests that write a rank's tensors, its index and its checksums. An upload in several parts
    also has a request that begins it and one that completes it."""
    files = _files(state_bytes)
    parts = math.ceil(state_bytes / files / object_path.PART_BYTES)
    return files * (1 if parts <= 1 else parts + 2) + 2


def restore_requests(state_bytes: int) -> int:
    """Return the most requests that a rank needs to read its own part of a checkpoint."""
    files = _files(state_bytes)
    return DESCRIBING_READS + max(
        request_counts.RANGES, files * math.ceil(state_bytes / files / request_counts.RANGE_BYTES)
    )


def admission_requests(replicas: int) -> int:
    """Count the requests of a rank's first start: it reads its baseline, writes it before and after the
    comparison, and reads those of its peers. A single replica has no such test."""
    return 3 + min(request_counts.MOST_PEERS, replicas - 1) if replicas > 1 else 0
