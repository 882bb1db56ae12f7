"""The device side of a rank's FTAR all-reduce: its slots, its kernels and their work queue (ftar/README.md).

A queued *operation* consumes a received chunk, produces one to send, or both. The protocol treats it as done
once it is queued. The kernel runs it later, so the transfer and acknowledgement that depend on it are delayed
until then. To other members this looks like a slower link, which the protocol tolerates.

Each kernel launch serves one bucket, and needs consecutive queue entries. So operations of a later bucket are
held back until all those of the earlier bucket, whose last chunks may still be arriving, have been handed to
the kernel. An earlier bucket never waits for a later one, so this cannot deadlock.

CUDA loads code and frees memory only while no kernel runs. So on a GPU a kernel ends soon when it has no
work, as when other members still compute, and ``feed`` launches it again.
"""

import time
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

import torch

from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.geometry import Geometry
from ftruntime.protocol.layout import Layout, layout

from . import kernels
from .cuda_driver import Flush
from .flags import ABSENT, EXACT_BYTES, OWN, RECEIVED, SENT, UNIT, ZEROS, padded, shared
from .processor import CpuStream
from .stream import Stream, synchronize_stream
from .sum_buffers import allocate

DTYPES: Final = {
    "float32": (torch.float32, 4),
    "bfloat16": (torch.bfloat16, 2),
    "float16": (torch.float16, 2),
}
TILE_BYTES: Final = 32 << 10  # a block's tile, as float32: more would not fit its registers
LAUNCHES_AHEAD: Final = 3  # buckets in the stream, so that the next one begins without waiting for Python


class Engine:
    """Owns a rank's send and receive slots, and launches the kernels that sum chunks, in every round.

    slots, chunk_bytes:  the number C and the size S of slots; S is a multiple of 16 bytes
    first:               the number of each bucket's first operation in this round, followed by the end
                         (one past the round's last operation)
    sent, received:      the send and receive slots that the wire uses, as [C, S] byte tensors on the device
    wire_dtype:          the dtype in which chunks are sent, such as "bfloat16" for float32 gradients;
                         "" means the gradients' own dtype
    flush:               makes received chunks visible to the kernel, on GPUs that need it
    on_host:             whether a CPU does the kernel's work, so that no call can block on a device
    Raises ConfigError for sizes and dtypes that the kernels do not support.
    """

    def __init__(
        self,
        stream: Stream,
        slots: int,
        chunk_bytes: int,
        dtype: str = "float32",
        *,
        device: Any = "cpu",
        blocks: int = 2,
        threads: int = 512,
        tile_bytes: int = TILE_BYTES,
        wire_dtype: str = "",
        flush: Flush | None = None,
    ) -> None:
        self.flush = flush
        self.dtypes = (dtype, wire_dtype or dtype)
        _check(slots, chunk_bytes, *self.dtypes)
        self.slots = slots
        self.chunk_bytes = chunk_bytes
        self.blocks = blocks
        self.dtype, self.item = DTYPES[dtype]
        self._stream = stream
        capacity = 1 << (4 * slots).bit_length()  # each slot is one give and one take, at both neighbours
        self.flags, self._memory = shared(capacity, blocks, stream.pinned)
        self.device = torch.empty(0, device=device).device  # resolves the device's index
        self.on_host = isinstance(stream, CpuStream) and self.device.type == "cpu"
        self.sent, self.received = self.allocate_slots(), self.allocate_slots()
        self._constants = kernel_constants(dtype, capacity, blocks, threads, tile_bytes)
        self._slot_units = chunk_bytes // UNIT
        self._epoch = 0
        self._kept: list[deque[tuple[int, ...]]] = []
        self._open = False
        self._warm_up()

    def _warm_up(self) -> None:
        """Launch each kernel variant once with no work, to compile and load it. CUDA loads code only when all
        running kernels have ended (!), so a first launch during a round could deadlock with a waiting
        kernel."""
        for wire in dict.fromkeys(self.dtypes):
            self._launch(wire, self.sent, self.sent, (0, 0, 0))

    def _launch(self, wire: str, own: torch.Tensor, kept: torch.Tensor, numbers: tuple[int, ...]) -> None:
        slots = [tensor.view(DTYPES[wire][0]) for tensor in (self.received, self.sent)]
        arguments = (*self._memory, *slots, own.view(self.dtype), kept.view(self.dtype), *numbers)
        self._stream.launch(kernels.reduce_bucket, self.blocks, arguments, self._constants)

    @property
    def expired(self) -> bool:
        """Whether a kernel of this round has given up waiting for the host."""
        return self.flags.expired_epoch >= self._epoch

    @property
    def broken(self) -> BaseException | None:
        """The error of a kernel that has failed, or None."""
        return self._stream.failure

    # -- a round ------------------------------------------------------------------------------

    def begin(
        self,
        geometry: Geometry,
        index: int,
        grads: Sequence[torch.Tensor] | None,
        sums: Sequence[torch.Tensor],
    ) -> None:
        """Begin a round as ring member ``index``.

        ``grads`` and ``sums`` have one byte tensor for each bucket, padded to 16 bytes. Their entries are
        looked up only when the bucket is ready. If ``grads`` is None, this rank contributes zeros without
        reading any memory.
        """
        assert not self._open, "the round before has not ended"
        assert (geometry.slots, geometry.chunk_bytes) == (self.slots, self.chunk_bytes), "another geometry"
        self._contributing = grads is not None
        self._grads: Sequence[torch.Tensor] = sums if grads is None else grads
        self._sums = sums
        self._geometry = geometry
        self._layout = layout(geometry, index)
        self._epoch += 1
        self._open = True
        self._ready: list[tuple[torch.Tensor, torch.Tensor]] = []
        self._current = 0
        self._in_stream = 0  # the bucket after the last launch that may still run; 0 if none does
        self._fed_at_s = 0.0  # when a launch last found the stream empty
        self.first = [self.flags.published]
        for count in operations(geometry):
            self.first.append(self.first[-1] + count)
        self._asked = list(self.first[:-1])
        self._kept = [deque() for _ in geometry.buckets]

    def wire_item(self, bucket: int) -> int:
        """Return the bytes that an element of ``bucket`` takes in the slots and on the wire."""
        return DTYPES[self._wire_dtype(bucket)][1]

    def _wire_dtype(self, bucket: int) -> str:
        exact = self._geometry.members == 1 or self._geometry.buckets[bucket] <= EXACT_BYTES
        return self.dtypes[0 if exact else 1]

    def buffers(self, bucket: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the input and output tensors for the all-reduce of ``bucket``, whose gradient must be ready.
        An unaligned or unpadded gradient is copied to the output and summed in place, because loading another
        kernel variant during a round could deadlock (!)."""
        own = self._grads[bucket]
        kept = self._sums[bucket]
        size = self._geometry.buckets[bucket]
        check_sums(kept, size)
        assert len(own) >= size, f"the gradient of bucket {bucket} has {len(own)} of {size} bytes"
        readable = own.untyped_storage().nbytes() - own.storage_offset()
        if readable >= padded(size) and own.data_ptr() % UNIT == 0:
            return own, kept
        kept[:size].copy_(own[:size])
        return kept, kept

    def ready(self, bucket: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Let ``feed`` launch the kernel of ``bucket``, after the device work that this thread has queued.
        Return the bucket's gradient tensor and its output tensor."""
        assert bucket == len(self._ready), "buckets become ready in order"
        self._ready.append(self.buffers(bucket))
        self._stream.follow()
        if self.on_host:  # a waiting thread holds nothing up
            self.launch(bucket)
        return self._ready[bucket]

    def launch(self, bucket: int) -> None:
        """Launch the kernel of a ``bucket`` that is ready."""
        first, end = self.first[bucket : bucket + 2]
        if first < end:
            self._launch(self._wire_dtype(bucket), *self._ready[bucket], (first, end, self._epoch))

    def feed(self) -> bool:
        """Launch kernels if operations wait for one, and return whether it did. Call it often."""
        if self._in_stream and self._stream.idle:
            self._in_stream = 0
        done = self.flags.done
        if not self._in_stream and done >= self.flags.published:
            return False
        current = bisect_right(self.first, done) - 1
        due = range(max(current, self._in_stream), min(current + LAUNCHES_AHEAD, len(self._ready)))
        if not self._in_stream:
            self._fed_at_s = time.monotonic()
        for bucket in due:
            self.launch(bucket)
            self._in_stream = bucket + 1
        return bool(due)

    def fed_for_s(self, idle_limit_s: float) -> float:
        """Return how long ``feed`` has nothing to do, unless a bucket becomes ready. Kernels end by
        themselves only after ``idle_limit_s`` without work."""
        has_all = 0 < self._in_stream == len(self._ready)
        return max(0.0, self._fed_at_s + idle_limit_s - time.monotonic()) if has_all else 0.0

    def put(self, take: int, give: int) -> int:
        """Queue a kernel operation that consumes received chunk ``take`` and produces outgoing chunk
        ``give``, where -1 means none. Return the operation's sequence number."""
        bucket = self._bucket(take, give)
        number = self._asked[bucket]
        self._asked[bucket] = number + 1
        assert number < self.first[bucket + 1], "more operations than the bucket has"
        words = operation(self._layout, self._geometry, self.item, take, give)
        if not self._contributing and words[OWN] != ABSENT:
            words = (*words[:OWN], ZEROS, *words[OWN + 1 :])
        self._kept[bucket].append(words)
        return number

    def publish(self, is_free: Callable[[int], bool]) -> None:
        """Hand queued operations to the kernel in order, stopping at the first whose send slot is in use."""
        while self._current < len(self._kept):
            waiting = self._kept[self._current]
            while waiting:
                slot = waiting[0][SENT]
                if slot >= 0 and not is_free(slot // self._slot_units):
                    return
                self.flags.publish(self._in_wire_units(waiting.popleft()))
            if self.flags.published < self.first[self._current + 1]:
                return
            self._current += 1

    def _in_wire_units(self, words: tuple[int, ...]) -> tuple[int, ...]:
        """Rescale the slot offsets in the kernel queue entry ``words`` to the dtype in which chunks are sent.
        Offsets count groups of a fixed number of elements, so they grow when the elements are narrower."""
        factor = self.item // self.wire_item(self._current)
        return tuple(w * factor if w > 0 and at in (RECEIVED, SENT) else w for at, w in enumerate(words))

    def keep(self, bucket: int) -> None:
        """Queue a copy of ``bucket``'s gradient to the output buffer, for an all-reduce with one member."""
        size = self._geometry.buckets[bucket]
        if size:
            own = 0 if self._contributing else ZEROS
            self.flags.publish((ABSENT, own, ABSENT, 0, size // self.item))

    def is_done(self, number: int) -> bool:
        """Whether the kernel has finished operation ``number``, and its writes are visible system-wide."""
        return number < self.flags.published and number < self.flags.done

    def complete_up_to(self, bucket: int) -> bool:
        """Return whether every operation of buckets 0 to ``bucket`` is done."""
        return self.first[0] == self.first[bucket + 1] or self.is_done(self.first[bucket + 1] - 1)

    @property
    def complete(self) -> bool:
        """Whether every operation of the round is done."""
        return self.complete_up_to(len(self.first) - 2)

    def allocate_slots(self) -> torch.Tensor:
        """Allocate a set of slots, and wait for queued device work (!). That work may still write to the same
        memory, and is not ordered with a neighbour's remote writes, so it could overwrite a received
        chunk."""
        made = allocate(self.slots * self.chunk_bytes, self.device).view(self.slots, -1)
        synchronize_stream(self.device)
        return made

    def swap_receive_slots(self, spare: torch.Tensor) -> torch.Tensor:
        """Use ``spare`` as the receive slots from the next round on, and return the previous slots."""
        assert not self._open or not self._ready, "kernels read the slots that they were launched with"
        old = self.received
        self.received = spare
        return old

    def _bucket(self, take: int, give: int) -> int:
        spot = self._layout.received[take] if take >= 0 else self._layout.sent[give]
        return spot.bucket

    # -- the end of a round ---------------------------------------------------------------------

    def abort(self) -> None:
        """End the round, complete or not. Kernels exit asynchronously: poll ``ended``."""
        self.flags.abort(self._epoch)

    @property
    def ended(self) -> bool:
        """Whether all kernels have ended, so that slots, gradients and sums may be used again."""
        return self._stream.idle

    def finish(self) -> None:
        """Prepare for the next round. Call it once ``ended`` is true."""
        self.flags.skip()
        self._open = False
        self._ready = []
        self._grads = []
        self._sums = []

    def close(self) -> None:
        """Abort the open round, if there is one, and close the stream."""
        self.abort()
        self._stream.close()


def check_sums(sums: torch.Tensor, size: int) -> None:
    """Raise ValueError unless the kernel can write a bucket of ``size`` bytes to ``sums``."""
    if len(sums) < padded(size) or sums.data_ptr() % UNIT:
        raise ValueError(f"the sums of a bucket of {size} bytes must be aligned and padded to {UNIT}")


def operations(geometry: Geometry) -> list[int]:
    """Return, for each bucket, how many kernel operations a ring member runs: one for each chunk that it is
    the first to send, and one for each that it receives. A ring of one needs a single copy operation."""
    if geometry.members == 1:
        return [int(size > 0) for size in geometry.buckets]
    counts = [0] * len(geometry.buckets)
    for piece in geometry.pieces:
        counts[piece.bucket] += piece.per_step * (1 + geometry.steps)
    return counts


def operation(table: Layout, geometry: Geometry, item: int, take: int, give: int) -> tuple[int, ...]:
    """Return the kernel's queue entry (see ``flags.py``) that consumes received chunk ``take`` and produces
    outgoing chunk ``give``. Either is -1 if there is none."""
    slot_units = geometry.chunk_bytes // UNIT
    if take < 0:
        spot = table.sent[give]
        received = ABSENT
        own = spot.start // UNIT
        kept = ABSENT
    else:
        spot = table.received[take]
        received = (take % geometry.slots) * slot_units
        own = spot.start // UNIT if spot.step <= geometry.members - 2 else ABSENT
        kept = spot.start // UNIT if spot.step >= geometry.members - 2 else ABSENT
    sent = ABSENT if give < 0 else (give % geometry.slots) * slot_units
    return received, own, sent, kept, (spot.end - spot.start) // item


def kernel_constants(dtype: str, queue: int, blocks: int, threads: int, tile_bytes: int) -> dict[str, Any]:
    """Return the compile-time arguments of ``kernels.reduce_bucket``, in its order."""
    item = DTYPES[dtype][1]
    return {
        "QUEUE": queue,
        "BLOCKS": blocks,
        "TILE": tile_bytes // 4,
        "UNIT": UNIT // item,
        "THREADS": threads,
    }


def _check(slots: int, chunk_bytes: int, dtype: str, wire_dtype: str) -> None:
    if wire_dtype != dtype and (dtype, wire_dtype) != ("float32", "bfloat16"):
        remedy = "only float32 gradients can, as bfloat16"
        raise ConfigError(f"these gradients of {dtype} cannot travel as {wire_dtype}: {remedy}")
    if dtype not in DTYPES:
        raise ConfigError(f"gradients of {dtype} cannot be summed; choose one of {', '.join(DTYPES)}")
    if slots < 1:
        raise ConfigError(f"slots is {slots}: a ring needs at least 1")
    if chunk_bytes < UNIT or chunk_bytes % UNIT:
        raise ConfigError(f"chunk_bytes is {chunk_bytes}: make it a multiple of {UNIT}, at least {UNIT}")
