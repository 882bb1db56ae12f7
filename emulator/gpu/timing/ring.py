"""The time of FTAR's ring for one bucket on GPUs, for forecasts and for the prediction of a step.

It is a closed form of ``benchmarks/ftar/modelled_ring.py``, which runs FTAR's own loop between modelled NICs.
``tests/ftruntime/ftar/test_pipelining.py`` compares the two.
"""

import math
from typing import Final

from ftruntime.protocol.config import Ftar
from ftruntime.protocol.geometry import PIPELINED_BYTES

CHUNK_S: Final = 8e-6  # the kernel's flags and fences for one chunk
KERNEL_BYTES_PER_S: Final = 100e9
LAUNCH_S: Final = 10e-6
# A chunk is announced only when its write is complete: the write, its acknowledgement and the signal.
TRIPS: Final = 3


def bucket_seconds(bucket_bytes: float, members: int, byte_s: float, latency_s: float, ftar: Ftar) -> float:
    """Return how long a ring of ``members`` sums one bucket. Each link takes ``byte_s`` for a byte of the
    bucket, and ``latency_s`` one way. Buckets do not overlap, so each one pays the latency of every hop."""
    if members == 1:
        return 0.0
    partition = bucket_bytes / members
    wanted = max(1, partition // PIPELINED_BYTES, math.ceil(partition / ftar.chunk_bytes))
    chunks = min(max(1, ftar.slots // 2), wanted)  # of one hop, as in ``Geometry``
    pieces = max(1, math.ceil(partition / (chunks * ftar.chunk_bytes)))
    chunk_bytes = partition / pieces / chunks
    write_s, kernel_s = chunk_bytes * byte_s, CHUNK_S + chunk_bytes / KERNEL_BYTES_PER_S
    # The signal waits at the NIC behind the writes that follow its chunk, about half of a hop's.
    relay_s = max(1, chunks / 2) * write_s + TRIPS * latency_s + kernel_s
    hop_s = max(chunks * write_s + latency_s, chunks * kernel_s, relay_s)
    return LAUNCH_S + write_s + 2 * (members - 1) * pieces * hop_s
