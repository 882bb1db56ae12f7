"""How much memory and network traffic the runtime needs at one rank, beside the model's own.

The runtime allocates by these constants, and ``fthsdp validate`` plans by them. A test on mock GPUs compares
the result with what a ``Trainer`` allocates (``tests/gpu/memory_cases.py``).
"""

from __future__ import annotations

from typing import Final

GRADIENT_VALUE_BYTES: Final = 4  # Gradients are summed in float32, whatever the model's type.
WIRE_VALUE_BYTES: Final = {"same": GRADIENT_VALUE_BYTES, "bfloat16": 2}  # by ``Ftar.wire_dtype``
# FTAR keeps the sums of this round, of the previous one, and of a failed round that may still be written to.
SUM_BUFFERS: Final = 3


def gradient_copies(*, accumulates: bool, sum_buffers: int = SUM_BUFFERS) -> int:
    """Return how many buffers of the size of its gradients a rank has on its GPU at the peak of a step.

    They are the parameters' own gradients, the runtime's buckets, and the sums. If a step ``accumulates``
    several microbatches, FSDP also holds the gradients of the newest one.
    """
    return 2 + accumulates + sum_buffers


def retry_copies(batch: str) -> int:
    """Return how many more such buffers a retry takes: a constant batch adds to the gradients it kept."""
    return int(batch == "constant")


def slot_bytes(slots: int, chunk_bytes: int) -> int:
    """Return the bytes of the ring's slots, to send from and to receive into."""
    return 2 * slots * chunk_bytes


def wire_bytes(gradient_bytes: int, wire_dtype: str) -> int:
    """Return the size of a rank's gradients on the network. A ring of N sends 2 (N - 1) / N times that."""
    return gradient_bytes * WIRE_VALUE_BYTES[wire_dtype] // GRADIENT_VALUE_BYTES
