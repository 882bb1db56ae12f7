"""Parts of ``hardware.py`` that run in one process: rings of threads, and what happens beside a kernel.

Processes that share a GPU take turns of milliseconds. Threads of one process run their kernels at once, so
these times mean something on a single GPU too.
"""

from __future__ import annotations

import ctypes
import itertools
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext
from functools import partial
from typing import Any

import numpy as np
import torch

from benchmarks.ftar.hardware_parts import Options, Row, ended, expected_sum, gradient, settle, timed
from benchmarks.ftar.ranks import MIB, engine_on, on_nixl
from ftruntime.ftar import Communicator, NativeLoop
from ftruntime.ftar.device.flags import padded
from ftruntime.ftar.device.stream import synchronize_stream, thread_setup
from ftruntime.ftar.transport.memory_wire import MemoryWire, Net
from ftruntime.protocol.geometry import geometry
from ftruntime.protocol.ids import MemberId
from ftruntime.seams import Summing
from ftruntime.train.model.pinned_memory import pinned

SLOTS = 8


class ThreadRing:
    """``count`` members, each made by ``make(me)`` and run on a thread."""

    def __init__(self, count: int, make: Callable[[MemberId], Communicator]) -> None:
        self._ids = tuple(MemberId(replica, 1) for replica in range(count))
        self._members, self._round = [make(me) for me in self._ids], 0
        self._threads = ThreadPoolExecutor(count, initializer=thread_setup(self._members[0].engine.device))
        for one, other in itertools.permutations(self._members, 2):
            one.meet(other.me, other.card)

    def sum(self, grads: list[torch.Tensor], registered: bool = True) -> list[torch.Tensor]:
        self._round += 1
        size = len(grads[0])
        sums = [
            (registered and one.sum_buffers((size,))) or [grads[0].new_empty(padded(size))]
            for one in self._members
        ]
        rounds = [Summing(self._round, self._ids, (size,), [g], s) for g, s in zip(grads, sums, strict=True)]
        list(self._threads.map(Communicator.all_reduce, self._members, rounds))
        return [total[:size] for (total,) in sums]

    def costs_s(self) -> np.ndarray:
        """The ``Costs`` of each native loop."""
        return np.array([one.loop.costs() for one in self._members if one.loop is not None]) / 1e9

    def close(self) -> None:
        self._threads.shutdown()
        for one in self._members:
            one.close()


def _ring(count: int, device: str, chunk: int, dtype: str, **options: Any) -> closing[ThreadRing]:
    return closing(
        ThreadRing(count, lambda me: on_nixl(engine_on(device, SLOTS, chunk, dtype, **options), me))
    )


def bits(options: Options) -> Iterator[Row]:
    """Check every kind of kernel operation against the reference, in a ring of three."""
    chunk, device = 1 << 16, options["device"]
    for dtype in options["dtypes"]:
        with _ring(3, device, chunk, dtype) as ring:
            for size, registered in ((12, False), (15 * chunk + 28, False), (15 * chunk, True)):
                grads = [gradient(index, size, dtype) for index in range(3)]
                sums = ring.sum([own.to(device) for own in grads], registered)
                expected = expected_sum(grads, dtype, chunk, SLOTS)
                right = all(np.array_equal(total.cpu().numpy(), expected) for total in sums)
                yield {"dtype": dtype, "bytes": size, "registered sums": registered, "right": right}


def threads(options: Options) -> Iterator[Row]:
    """Time a ring beside ``torch.add`` of the same gradients, for each number of thread blocks and wire
    type."""
    device, count, size = options["device"], options["members"], max(options["sizes"])
    grads = [gradient(index, size, "float32").to(device) for index in range(count)]
    floats = [own.view(torch.float32) for own in grads]
    exact, magnitude = sum(floats), sum(own.abs() for own in floats)
    add_s = min(timed(device, lambda: sum(floats[1:], floats[0])) for _ in range(3))
    for blocks, wire in itertools.product(_block_counts(device), ("float32", "bfloat16")):
        with _ring(count, device, options["chunk"], "float32", blocks=blocks, wire_dtype=wire) as ring:
            error = ring.sum(grads)[0].view(torch.float32) - exact
            took = statistics.median(timed(device, partial(ring.sum, grads)) for _ in range(options["turns"]))
        bound = 1.01 * count * torch.finfo(getattr(torch, wire)).eps * magnitude
        yield {
            "bytes": size, "blocks": blocks, "wire": wire, "right": bool((error.abs() <= bound).all()),
            "relative error": f"{error.norm() / exact.norm():.1e}", "ftar_s": took, "torch_s": add_s,
            "bytes_s": size / took,
        }  # fmt: skip


def _block_counts(device: str) -> tuple[int, ...]:
    return (1,) if device == "cpu" else (2, 4, 8)


# -- the polling loop -------------------------------------------------------------------------------


def control(options: Options) -> Iterator[Row]:
    """Measure what a chunk of 16 bytes costs a member, alone and beside a thread that always runs Python."""
    for loop, wire, scale in (("python", "memory", 1), ("native", "memory", 500), ("native", "nixl", 100)):
        chunks = options["control_chunks"] * scale
        with closing(ThreadRing(2, partial(_host_member, loop == "native", wire, Net()))) as ring:
            _chunk_costs(ring, chunks)
            for interpreter, beside in (("idle", nullcontext), ("busy", _busy_interpreter)):
                with beside():
                    turns = [_chunk_costs(ring, chunks) for _ in range(5 if loop == "native" else 1)]
                median = sorted(turns, key=lambda row: row["elapsed_s"])[len(turns) // 2]
                yield {"loop": loop, "wire": wire, "interpreter": interpreter, **median}


def _chunk_costs(ring: ThreadRing, chunks: int) -> Row:
    """Return the costs of a chunk in one round. The CPU time is that of the whole process. The parts add up
    to it unless threads were preempted, which inflates the loop's and the transport's."""
    grads = [torch.zeros(16 * chunks, dtype=torch.uint8)] * 2
    began, before = time.process_time(), ring.costs_s()
    elapsed_s = timed("cpu", partial(ring.sum, grads))
    costs_s, total_s = (ring.costs_s() - before) / chunks, (time.process_time() - began) / 2 / chunks
    row = {"elapsed_s": elapsed_s / chunks, "s_a_chunk": total_s}
    if not len(costs_s):
        return row
    loop_s, transport_s, thread_s = costs_s.mean(axis=0)
    return row | {
        "loop_s": loop_s, "transport_s": transport_s, "polls_s": max(0.0, thread_s - loop_s - transport_s),
        "other_threads_s": total_s - thread_s,
    }  # fmt: skip


def _host_member(native: bool, wire: str, net: Net, me: MemberId) -> Communicator:
    engine = engine_on("cpu", SLOTS, 16, "float32")
    if wire == "nixl":
        return on_nixl(engine, me, native)
    loop = NativeLoop.in_memory(me) if native else None
    return Communicator(engine, MemoryWire(net, me, engine.sent, engine.received), me, loop=loop)


@contextmanager
def _busy_interpreter() -> Iterator[None]:
    """Another thread keeps the interpreter lock for 5 ms at a time, as running Python code does. It sleeps
    meanwhile, so that the lock is measured and not a lack of cores."""
    stop, sleep_with_lock = threading.Event(), ctypes.PyDLL(None).usleep

    def hold() -> None:
        while not stop.is_set():
            sleep_with_lock(500)

    thread = threading.Thread(target=hold, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


# -- beside a kernel that waits ---------------------------------------------------------------------


@contextmanager
def _waiting_kernel(device: str, deadline_s: float, blocks: int = 2) -> Iterator[Any]:
    """An engine whose kernel gets nothing to do."""
    with closing(engine_on(device, 4, 1024, "float32", blocks)) as engine:
        bucket = torch.zeros(4096, dtype=torch.uint8, device=device)
        settle(device)
        engine.flags.set_deadline(deadline_s)
        engine.begin(geometry((4096,), 2, 1024, 4), 0, [bucket], [bucket])
        engine.ready(0)
        yield engine
        ended(engine)


def hazards(options: Options) -> Iterator[Row]:
    """What a trainer may do while a kernel waits. The kernel must end by its own deadline, and queries must
    not fail. A long query shows an action that would have deadlocked a polling loop that calls CUDA."""
    device = options["device"]
    for name, act in _actions(device).items():
        with (
            _waiting_kernel(device, 0.1 if device == "cpu" else 1.5) as engine,
            ThreadPoolExecutor(1) as other,
        ):
            thread_setup(engine.device)()
            times = [time.perf_counter()]
            acted = other.submit(_seconds, act, engine.device)
            while not engine.ended:
                time.sleep(2e-4)
                times.append(time.perf_counter())
            longest = float(np.diff([*times, time.perf_counter()]).max())
            right = engine.expired and engine.broken is None
            yield {"action": name, "right": right, "took_s": acted.result(), "query_s": longest}


def _seconds(act: Callable[[], object], device: torch.device) -> float:
    """Waits for this thread's stream only."""
    began = time.perf_counter()
    act()
    synchronize_stream(device)
    return time.perf_counter() - began


def _actions(device: str) -> dict[str, Callable[[], object]]:
    x = torch.randn(512, 512, device=device)

    def record_graph() -> None:
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.stream(torch.cuda.Stream()):  # torch.cuda.graph would wait for the kernel first
            graph.capture_begin()
            x.add_(1)
            time.sleep(0.1)
            graph.capture_end()

    x.add_(1)
    anywhere: dict[str, Callable[[], object]] = {
        "a loaded kernel": lambda: x.add_(1),
        "first use of an operation": lambda: torch.special.i0e(x),
        "first matrix product": lambda: x @ x,
        "item()": lambda: x[0, 0].item(),
        "allocate 1 GiB": lambda: torch.empty(1024 * MIB, dtype=torch.uint8, device=device),
        "copy from pageable memory": lambda: torch.zeros(4 * MIB).to(device),
    }
    on_gpus: dict[str, Callable[[], object]] = {
        "empty_cache": torch.cuda.empty_cache,
        "pin and unpin memory": lambda: len(pinned(300 * MIB)),
        "load a Triton kernel": lambda: engine_on(device, 2, 1024, "float16").close(),
        "record a CUDA graph": record_graph,
        "synchronize": torch.cuda.synchronize,
    }
    return anywhere if device == "cpu" else anywhere | on_gpus


def interference(options: Options) -> Iterator[Row]:
    """Measure how much slower training kernels run beside FTAR's thread blocks."""
    device = options["device"]
    width, dtype = (128, torch.float32) if device == "cpu" else (8192, torch.bfloat16)
    x = torch.randn(width, width, device=device, dtype=dtype)
    for work, operation in (("matrix product", torch.mm), ("add", torch.add)):
        act = partial(operation, x, x, out=torch.empty_like(x))
        alone_s = statistics.median(_seconds(act, x.device) for _ in range(30))
        for blocks in _block_counts(device):
            with _waiting_kernel(device, 60.0, blocks):
                took = statistics.median(_seconds(act, x.device) for _ in range(30))
            yield {"work": work, "blocks": blocks, "took_s": took, "slowdown": f"{took / alone_s:.2f}"}
