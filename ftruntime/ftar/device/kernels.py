"""The Triton kernel that sums the chunks of one gradient bucket in the ring all-reduce (ftar/README.md).

The host queues an operation for each chunk: read the received chunk, add this rank's gradient, and store the
result in a send slot, in the output buffer, or both. Each thread block handles its own tiles and reports to
the host, so blocks never wait for one another. Values are added in float32 and rounded once to the slots'
dtype (the gradients' or bfloat16), as in the reference, ``ftruntime/driver/ring_bytes.py``.

With TRITON_INTERPRET=1 the same kernel runs on CPU tensors (``interpreted.py``).
"""

# Triton reads annotations as its own types, so kernels cannot have those of Python.
# mypy: disable-error-code="no-untyped-def, no-untyped-call, untyped-decorator"
from __future__ import annotations

import time

import triton
import triton.language as tl
from triton import knobs

from . import flags as f

LINE = tl.constexpr(f.LINE)
HEADS = tl.constexpr(f.HEADS)
TAIL = tl.constexpr(f.TAIL)
ABORT = tl.constexpr(f.ABORT)
PULSE = tl.constexpr(f.PULSE)
DEADLINE = tl.constexpr(f.DEADLINE)
IDLE = tl.constexpr(f.IDLE)
OVER = tl.constexpr(f.OVER)
EXPIRED = tl.constexpr(f.EXPIRED)
FIELDS = tl.constexpr(f.FIELDS)
RECEIVED = tl.constexpr(f.RECEIVED)
OWN = tl.constexpr(f.OWN)
SENT = tl.constexpr(f.SENT)
KEPT = tl.constexpr(f.KEPT)
ELEMENTS = tl.constexpr(f.ELEMENTS)
ABSENT = tl.constexpr(f.ABSENT)
NAN = tl.constexpr(0x7FC00000)
NEGATIVE_ZERO = tl.constexpr(-(1 << 31))  # as bits, because Triton drops the sign of the constant -0.0

INTERPRETED: bool = knobs.runtime.interpret
REST_S = 0.0001

# Device functions are compiled into kernels, or are plain Python, as the interpreter is not thread-safe.
device = (lambda function: function) if INTERPRETED else triton.jit

if INTERPRETED:

    def rest() -> None:
        """Let other threads of this interpreter run."""
        time.sleep(REST_S)

    def acquire() -> None:
        """Do nothing: an interpreted kernel needs no memory fence."""

    def clock_ns():
        return tl.full([], time.monotonic_ns(), tl.int64)

else:

    @triton.jit
    def clock_ns():
        return tl.inline_asm_elementwise(
            "mov.u64 $0, %globaltimer;", "=l", [], dtype=tl.int64, is_pure=False, pack=1
        )

    @triton.jit
    def rest():
        """Sleep for about 100 ns between polls of a flag, so that polling does not flood the bus."""
        tl.inline_asm_elementwise(
            "nanosleep.u32 100; mov.u32 $0, 0;", "=r", [], dtype=tl.int32, is_pure=False, pack=1
        )

    @triton.jit
    def acquire():
        """Make writes that preceded the flag just read visible to this thread."""
        tl.inline_asm_elementwise(
            "fence.acq_rel.sys; mov.u32 $0, 0;", "=r", [], dtype=tl.int32, is_pure=False, pack=1
        )


@device
def broadcast_from(values, lane, which):
    """Broadcast the value of thread ``which`` to all threads. Warps that each read a flag or the clock
    themselves could disagree."""
    return tl.sum(tl.where(lane == which, values, 0), axis=0)


@device
def read_flags(flags, lane):
    """Read the host's flags: the number of queued operations, the last aborted epoch, and its heartbeat."""
    line = tl.load(flags + lane, mask=lane <= PULSE, other=0, volatile=True)
    return (
        broadcast_from(line, lane, TAIL),
        broadcast_from(line, lane, ABORT),
        broadcast_from(line, lane, PULSE),
    )


@device
def await_operation(flags, lane, block, op, epoch, deadline_ns, idle_ns):
    """Wait on the GPU until the CPU has queued operation number ``op``, and return True. Return False if the
    launch is aborted, or after ``idle_ns``. If that is 0, wait until the CPU's heartbeat has stood still for
    ``deadline_ns``, which fails the round."""
    limit_ns = tl.where(idle_ns > 0, idle_ns, deadline_ns)
    tail, aborted, pulse = read_flags(flags, lane)
    since_ns = broadcast_from(clock_ns(), lane, 0)
    now_ns = since_ns
    while (tail <= op) & (aborted < epoch) & (now_ns - since_ns <= limit_ns):
        rest()
        now_ns = broadcast_from(clock_ns(), lane, 0)
        tail, aborted, latest = read_flags(flags, lane)
        since_ns = tl.where((latest == pulse) | (idle_ns > 0), since_ns, now_ns)
        pulse = latest
    if (tail <= op) & (aborted < epoch) & (idle_ns == 0):
        tl.store(flags + EXPIRED + block * LINE, epoch)
    return (tail > op) & (aborted < epoch)


@device
def converted(values, TO: tl.constexpr):
    """Convert ``values`` from or to float32. bfloat16 is rounded with integer operations, so that GPU,
    interpreter and torch give the same bits."""
    if values.dtype == TO:
        result = values
    elif values.dtype == tl.bfloat16:
        result = (values.to(tl.uint16, bitcast=True).to(tl.uint32) << 16).to(tl.float32, bitcast=True)
    elif tl.bfloat16 == TO:
        bits = values.to(tl.uint32, bitcast=True)
        bits = tl.where(values == values, bits + 0x7FFF + ((bits >> 16) & 1), NAN)
        result = (bits >> 16).to(tl.uint16).to(tl.bfloat16, bitcast=True)
    else:
        result = values.to(TO)
    return result


@device
def carry_out(
    place, received, sent, own, kept, block, BLOCKS: tl.constexpr, TILE: tl.constexpr, UNIT: tl.constexpr
):
    """Execute this block's tiles of the operation at ``place`` in the queue."""
    source = tl.load(place + RECEIVED, volatile=True)
    share = tl.load(place + OWN, volatile=True)
    slot = tl.load(place + SENT, volatile=True)
    keep = tl.load(place + KEPT, volatile=True)
    count = tl.load(place + ELEMENTS, volatile=True)
    # Whole units are moved, since buffers are padded to them: so masks never split a vector.
    padded = tl.cdiv(count, UNIT) * UNIT
    held = tl.where(share >= 0, padded, 0)  # elements of the own share that are read, and not just zeros
    start = block.to(tl.int64) * TILE
    while start < padded:
        at = start + tl.arange(0, TILE)
        inside = at < padded
        result = tl.zeros([TILE], sent.dtype.element_ty)
        if source >= 0:
            result = tl.load(received + source * UNIT + at, mask=inside, other=0.0)
        if share != ABSENT:
            mine = tl.load(own + share * UNIT + at, mask=at < held, other=0.0)
            zeros = tl.full([TILE], NEGATIVE_ZERO, tl.int32).to(tl.float32, bitcast=True)
            mine = tl.where(share >= 0, mine, converted(zeros, own.dtype.element_ty))
            if source >= 0:
                total = converted(result, tl.float32) + converted(mine, tl.float32)
                result = converted(total, sent.dtype.element_ty)
            else:
                result = converted(mine, sent.dtype.element_ty)
        if slot >= 0:
            tl.store(sent + slot * UNIT + at, result, mask=inside)
        if keep >= 0:
            tl.store(kept + keep * UNIT + at, converted(result, kept.dtype.element_ty), mask=inside)
        start += BLOCKS * TILE


COUNTERS = ["first", "end", "epoch"]  # grow without bound: no value may trigger a recompilation


@triton.jit(do_not_specialize=COUNTERS, do_not_specialize_on_alignment=COUNTERS)
def reduce_bucket(
    queue,  # int64[QUEUE, FIELDS], pinned
    flags,  # int64, pinned
    received,  # receive slots
    sent,  # send slots
    own,  # the bucket's gradient
    kept,  # the bucket's sums
    first: tl.int64,  # number of the bucket's first operation
    end: tl.int64,  # number after its last one
    epoch: tl.int64,  # the epoch of this launch
    block0: tl.int32,  # the number of this launch's first block
    QUEUE: tl.constexpr,
    BLOCKS: tl.constexpr,
    TILE: tl.constexpr,  # elements that a block takes at a time
    UNIT: tl.constexpr,  # elements in the unit in which offsets count
    THREADS: tl.constexpr,  # threads in a block
):
    """Sum one bucket's chunks by running entries ``first`` to ``end`` - 1 of ``queue``, each as soon as the
    host has written it. The kernel ends early if the host aborts this round (``epoch``), or has no work for
    it. In the next launch each block continues where it has stopped."""
    block = tl.program_id(0) + block0
    lane = tl.arange(0, THREADS)
    head = tl.load(flags + HEADS + block * LINE, volatile=True)
    op = tl.maximum(head, tl.load(flags + OVER, volatile=True))
    idle_ns = tl.load(flags + IDLE, volatile=True)
    deadline_ns = tl.load(flags + DEADLINE, volatile=True)
    # If the previous bucket's launch has ended early, HEAD must not pass the operations that it has left.
    going = op >= first
    while (op < end) & going:
        going = await_operation(flags, lane, block, op, epoch, deadline_ns, idle_ns)
        acquire()
        tl.debug_barrier()
        if going:
            place = queue + (op % QUEUE) * FIELDS
            carry_out(place, received, sent, own, kept, block, BLOCKS, TILE, UNIT)
            # Every thread's stores come before the flag: the barrier orders them before this thread, and the
            # release orders them for the whole system, the NIC included.
            tl.debug_barrier()
            op += 1
            tl.atomic_xchg(flags + HEADS + block * LINE, op, sem="release", scope="sys")
