"""How much memory and network traffic the runtime needs at one rank, beside the model's own.

The runtime allocates by these constants, and ``fthsdp validate`` plans by them. A test on mock GPUs compares
the result with what a ``Trainer`` allocates (``tests/emulator/gpu/memory_cases.py``).
"""

from typing import Final

from ftruntime.protocol.shard import MAX_FROZEN

GRADIENT_VALUE_BYTES: Final = 4  # Gradients are summed in float32, whatever the model's type.
WIRE_VALUE_BYTES: Final = {"same": GRADIENT_VALUE_BYTES, "bfloat16": 2}  # by ``Ftar.wire_dtype``
SLOT_SETS: Final = 3  # one to send from, one to receive into, and a spare one for a retry
SLOT_SHARE: Final = 16  # All slots together take at most this fraction of the gradients' size.
WAITING_SAVES: Final = 2  # copies of the state that may wait for a slow disk
LEAST_CHUNK_BYTES: Final = 64 << 10
LEAST_HELD_BYTES: Final = 256 << 20


def slot_bytes(slots: int, chunk_bytes: int) -> int:
    """Return the bytes of all the ring's slots."""
    return SLOT_SETS * slots * chunk_bytes


def step_bytes(gradient_bytes: int, activation_bytes: int, has_sums: bool) -> int:
    """Return the peak of a step beside the state and the slots. With several replicas it ``has_sums``, the
    reduced gradients, which take the place of the activations as the backward pass frees those."""
    return gradient_bytes + max(activation_bytes, gradient_bytes if has_sums else 0)


def most_chunk_bytes(gradient_bytes: int, slots: int) -> int:
    """Return the largest chunk size at which all slots take at most 1 / ``SLOT_SHARE`` of ``gradient_bytes``,
    but no less than ``LEAST_CHUNK_BYTES``."""
    return max(LEAST_CHUNK_BYTES, gradient_bytes // (SLOT_SHARE * SLOT_SETS * slots) // 16 * 16)


def most_state_copies(replicas: int) -> int:
    """Return how many copies of its state a rank may hold in host memory at once: those of saves, and one for
    each replica that began to recover at another step. ``job.pause()`` takes one more."""
    return WAITING_SAVES + min(MAX_FROZEN, replicas - 1)


def default_held_bytes(host_share_bytes: int, state_bytes: int, gradient_bytes: int) -> int:
    """Return the bytes of reduced gradients that a recovering rank may hold: half of what its share of the
    host's memory leaves beside the fetched state, and at least those of two steps."""
    return max((host_share_bytes - state_bytes) // 2, 2 * gradient_bytes, LEAST_HELD_BYTES)


def wire_bytes(gradient_bytes: int, wire_dtype: str) -> int:
    """Return the size in bytes of a rank's gradients after conversion to ``wire_dtype``. In a ring of N
    ranks, each rank sends 2 (N - 1) / N times this size."""
    return gradient_bytes * WIRE_VALUE_BYTES[wire_dtype] // GRADIENT_VALUE_BYTES
