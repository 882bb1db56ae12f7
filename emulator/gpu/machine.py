"""Holds the state of one process's mock GPUs: their memory, their streams and the data races detected."""

import ctypes
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial, reduce
from operator import or_
from pathlib import Path
from typing import Any, TypeAlias
from weakref import WeakSet

import msgspec
import torch
from torch import DispatchKey, DispatchKeySet, Tensor

from .allocator import Allocator, Block
from .backend import Backend
from .in_flight import InFlight
from .layouts import Layout, layout_of
from .models import EXPERT_SKEW, MAX_DEVICES, Model, allowance_bytes, visible_gpus
from .origins import Caller, in_backward, origin
from .places import program_place
from .races import MAX_RECENT, Operation, Race
from .repeats import Repeats
from .streams import Action, Clock, Stream, Streams, join
from .timing import recording
from .timing.work import Work
from .trend import Trend
from .workloads import distinct_bytes

HOST = -1  # in place of a stream: pinned memory
INTEGER_FACTOR = 16  # tokens, masks and indices decide control flow, so larger ones keep their values
INDEX_FACTOR = 256  # for the labels of a batch of large images
UNLIMITED_BYTES = 1 << 44  # an eighth of the addresses of a process
MAX_SHARED_VIEWS = 1 << 15
INDEX_TYPES = (torch.int64, torch.int32)
_KEYS = (
    "Python PythonTLSSnapshot AutocastCPU AutocastCUDA AutogradFunctionality AutogradOther ADInplaceOrView"
)
_EXCLUDED = reduce(or_, (DispatchKeySet(getattr(DispatchKey, name)) for name in _KEYS.split()))
_shared_views: dict[tuple[Any, ...], Tensor] = {}
# What a kernel does with a tensor: its position among the call's tensors, its layout, whether it is written,
# and whether it holds indices, of which more are stored if they are computed from real values.
Use: TypeAlias = tuple[int, Layout, bool, bool]


class Unsupported(RuntimeError):
    """Raised when the program uses a feature that mock GPUs do not support."""

    def __init__(self, what: str, remedy: str = "turn it off for the dry run") -> None:
        super().__init__(f"{what} cannot run on mock GPUs: {remedy}")


def key_guard() -> Any:
    """Return the part of ``PlainTorch`` that is slow to make. Under the lock, one can be used again."""
    return torch._C._ExcludeDispatchKeyGuard(_EXCLUDED)


class PlainTorch:
    """A context manager that hides operations from the program's torch modes, autocast and autograd."""

    def __enter__(self) -> None:
        self._guards: Any = torch._C.DisableTorchFunction(), key_guard()
        for guard in self._guards:
            guard.__enter__()

    def __exit__(self, *error: object) -> None:
        for guard in self._guards:
            guard.__exit__(None, None, None)


class Access(msgspec.Struct, gc=False):
    """Describes a read or write of a tensor.

    block:  the allocation that holds the tensor; None if it has no elements or is in pageable host memory
    """

    tensor: Tensor
    layout: Layout
    address: int
    block: Block | None
    writes: bool

    @property
    def has_values(self) -> bool:
        block = self.block
        if block is None or block.has_values:
            return True
        return bool(block.spans) and block.stores(self.address, self.layout.span_bytes)

    @property
    def is_tracked(self) -> bool:
        return self.block is not None and bool(self.block.spans)

    @property
    def exact(self) -> bool:
        """Whether the tensor holds really computed data, with no placeholders from a skipped operation."""
        return self.block is None or bool(self.block.has_values and not self.block.invented)


@dataclass
class Capture:
    """Holds a CUDA graph: the work that was queued after operation number ``tick`` of ``stream``."""

    stream: Stream
    tick: int
    pool: int
    actions: list[Action] = field(default_factory=list)
    flops: int = 0
    recorded: recording.Captured = field(default_factory=list)


class Machine:
    """Holds the memory and streams of one process's mock GPUs, and the mistakes that were found on them.

    races:       one data race for each pair of source lines, and for each line that frees memory too early
    ignores:     given the description of a race, returns whether to leave it out
    is_withdrawn: returns whether an all-reduce whose result is discarded may be reading the gradients
    on_finding:  called with a line about each race or other mistake
    on_race:     called with each race
    on_folded_peer: called with the ranks that a call needs and that have no process, before the call fails
    flops:       the FLOPs of matrix products and convolutions, whether computed or skipped
    recorder:    lists the operations of the first steps, to predict their time
    communicators: the NCCL process groups that have been used
    has_context: whether the CUDA context and NCCL take their part of the memory
    memory_errors: after so many out-of-memory errors, the memory has no limit
    growth:      for each GPU, the memory that each line has made it reserve or has loaded, by the line and
                 the ``default_cause`` at that time
    default_cause: why an allocation may be on GPU 0 at every rank: "unselected" until the program selects a
                 GPU, "load" in a ``torch.load`` without ``map_location``, and otherwise ""
    usual_peak_bytes: the highest ``step_peak_bytes`` that ``end_part`` has kept
    compile_folder: in which the processes of one dry run share their compiled graphs
    world_rank:  this process's rank in the default process group
    in_flight:   the asynchronous collectives of each group
    fault:       if set, it is called before each kernel, to raise an error or to hang
    tracks_elements: whether large tensors have tracked elements (``tracking.py``)
    new_blocks:  during an update, the blocks that have got their first tracked element in it; otherwise None
    caller:      that of the outermost operator that holds the lock
    on_skip:     called with the name of each kernel whose results are placeholders
    on_substitute: called once for each part of the program that is not run as on a GPU; its arguments
                   describe that part and what runs instead
    """

    def __init__(self, model: Model, count: int, compute_bytes: int, order_seed: int | None) -> None:
        self.model, self.count, self.compute_bytes = model, count, compute_bytes
        self.lock = threading.RLock()
        self.streams = Streams(order_seed)
        self.allocators = [Allocator(model.memory_bytes, partial(self.sync_device, d)) for d in range(count)]
        self.pinned_memory = Allocator(sys.maxsize, lambda: None)
        self._blocks: dict[int, Block] = {}
        self._pinned = self.pinned_memory.blocks
        self._events: dict[int, tuple[Clock, int]] = {}
        self.capture: Capture | None = None
        self.races: list[Race] = []
        self._race_places: set[frozenset[str]] = set()
        self._freed_early: set[str] = set()
        self._checks_races = True
        self.ignores: Callable[[str], bool] = lambda line: False
        self.is_withdrawn: Callable[[], bool] = lambda: False
        self.on_finding: Callable[[str], object] = lambda line: print(line, file=sys.stderr, flush=True)
        self.on_race: Callable[[Race], object] = lambda race: None
        self.on_folded_peer: Callable[[list[int]], object] = lambda ranks: None
        self.on_substitute: Callable[[str, str], object] = lambda part, instead: None
        self.on_skip: Callable[[str], object] = bool  # a lambda would cost each kernel a frame
        self._substitutes: set[tuple[str, str]] = set()
        self.user_pid = 0  # the process that has initialized CUDA
        self._pid = os.getpid()  # Each allocation needs it, and a system call is slow.
        os.register_at_fork(after_in_child=lambda: setattr(self, "_pid", os.getpid()))
        self._visible: list[int] = []
        self.computed = self.skipped = self.flops = 0
        self.recorder = recording.Recorder()
        self.communicators: set[str] = set()
        self.has_context = True
        self.memory_fractions = [1.0] * count
        self.memory_errors: int | None = None
        self.growth = [Counter[tuple[str, str]]() for _ in range(count)]
        self.default_cause = "unselected"
        self.compile_folder: Path | None = None
        self.world_rank = 0
        self.usual_peak_bytes = 0
        self.trend = Trend()
        self.repeats = Repeats()
        self._warned: set[str] = set()
        self.in_flight = WeakSet[InFlight]()
        self.fault: Action | None = None
        self.caller: Caller | None = None
        self.tracks_elements = False
        self.new_blocks: set[Block] | None = None
        self.expert_skew = EXPERT_SKEW
        self.before_allocation: Action = lambda: None
        self.on_out_of_memory: Action = lambda: None
        handlers = (
            self._allocate, self._move, self._is_pinned, self.record_stream, self._record, self._wait,
            self._sync_event, self.sync_stream, self.sync_device, self._elapsed_ns,
        )  # fmt: skip
        if count:  # without GPUs, it only serves the process groups of CPU tensors
            self.backend = Backend(count, handlers)

    def visible(self) -> list[int]:
        """Return the GPUs that this process sees. ``CUDA_VISIBLE_DEVICES`` is fixed at CUDA's first use."""
        return self._visible if self.user_pid else visible_gpus(self.count)

    def use(self, device: int = 0) -> None:
        """Initialize CUDA. Raises RuntimeError if a parent did so before forking, or for a hidden device."""
        if not self.user_pid:
            self._visible = self.visible()
            self.user_pid = self._pid
        if self.user_pid != self._pid:
            raise RuntimeError(
                "Cannot re-initialize CUDA in forked subprocess: use the 'spawn' start method, or keep the "
                "workers of a DataLoader on the CPU"
            )
        if device >= len(self._visible):
            seen = f"this process sees {len(self._visible)} of the host's {self.count} mock GPUs"
            raise torch.AcceleratorError(f"CUDA error: invalid device ordinal {device}: {seen}")

    def gpu_name(self, device: int) -> str:
        """Return a name that two processes have in common exactly if they use the same GPU."""
        host = "/".join(filter(None, (os.getenv("FTHSDP_REPLICA"), os.getenv("GROUP_RANK", "0"))))
        return f"GPU {self.visible()[device]} of host {host}"

    def used_bytes(self, gpu: int) -> int:
        """Return the memory that this process has reserved on one of the host's GPUs."""
        visible = self.visible()
        return self.allocators[visible.index(gpu)].reserved.current if gpu in visible else 0

    def substitute(self, part: str, instead: str) -> None:
        """Report, once, that the mock replaces the feature ``part`` with what ``instead`` describes."""
        if (part, instead) not in self._substitutes:
            self._substitutes.add((part, instead))
            self.on_substitute(part, instead)

    def warn(self, line: str) -> None:
        """Report, once, a mistake that does not end the program."""
        if line not in self._warned:
            self._warned.add(line)
            self.on_finding(line)

    # -- memory --------------------------------------------------------------------------------

    @property
    def usable_bytes(self) -> int:
        return self.model.memory_bytes - self.has_context * allowance_bytes(len(self.communicators))

    def set_limits(self) -> None:
        """Tell each allocator its limit. Call it after a change of anything that the limit follows from."""
        for allocator, fraction in zip(self.allocators, self.memory_fractions, strict=True):
            allocator.limit_bytes = min(self.usable_bytes, int(fraction * self.model.memory_bytes))
            if self.memory_errors is not None and allocator.failures >= self.memory_errors:
                allocator.limit_bytes = UNLIMITED_BYTES

    def end_step(self) -> None:
        """Note the memory that a step has left. The program has survived any earlier out-of-memory error."""
        with self.lock:
            self.collect()
            fullest = max(self.allocators, key=lambda allocator: allocator.requested.current)
            self.trend.end_step(fullest.requested.current, fullest.count.current)
            for allocator in self.allocators:
                allocator.refused_bytes = 0
                if self.trend.steps == 1:
                    allocator.kept_bytes = allocator.reserved.current

    def end_part(self, is_usual: bool) -> None:
        """End a part of the program, whose peak of memory counts as usual unless a fault has changed it."""
        with self.lock:
            for allocator in self.allocators:
                self.usual_peak_bytes = max(self.usual_peak_bytes, is_usual * allocator.step_peak_bytes)
                allocator.step_peak_bytes = 0

    def _allocate(self, size: int, stream: Stream) -> int:
        with self.lock:
            self.collect()
            self.before_allocation()
            if stream == HOST:
                block = self.pinned_memory.allocate(size, HOST)
                block.has_values = True
                return block.address
            device, capture = stream % MAX_DEVICES, self.capture and self.capturing(stream)
            allocator = self.allocators[device]
            if not allocator.peak_bytes or self.user_pid != self._pid:
                self.use(device)
                self.set_limits()  # Programs set these until their first allocation.
                settings = os.getenv("PYTORCH_CUDA_ALLOC_CONF", "") + os.getenv("PYTORCH_ALLOC_CONF", "")
                allocator.expandable = "expandable_segments:True" in settings
            reserved_bytes = allocator.peak_reserved_bytes
            purpose = origin(size, self.caller)
            try:
                block = allocator.allocate(size, stream, capture.pool if capture else 0, purpose)
            except MemoryError as error:
                self.set_limits()
                self.on_out_of_memory()
                where = f"Rank {os.getenv('RANK', '0')}, GPU {device}, at {program_place()}"
                raise MemoryError(f"CUDA out of memory. {error} {where}") from None
            grown_bytes = allocator.peak_reserved_bytes - reserved_bytes
            if self.default_cause == "load":  # what fits into this rank's cache, other ranks must reserve
                grown_bytes = max(grown_bytes, size)
            if grown_bytes:
                self.growth[device][program_place(), self.default_cause] += grown_bytes
            self._blocks[block.address] = block
            return block.address

    def blocks(self) -> list[Block]:
        """Return the allocations on all GPUs. The caller holds the lock."""
        return list(self._blocks.values())

    def name_memory(self, tensor: Tensor, purpose: str) -> None:
        """Label a tensor's allocation with ``purpose`` for the memory report. The caller holds the lock."""
        if block := self._blocks.get(tensor.untyped_storage().data_ptr()):
            block.purpose = purpose

    def collect(self) -> None:
        """Free the memory and the events that torch has released. Call it with the lock."""
        while self.backend.has_released.value:
            if (address := self.backend.next_released()) < 0:
                self._events.pop(-address, None)
                continue
            block = self._blocks.pop(address, None) or self._pinned[address]
            stream = block.stream
            allocator = self.pinned_memory if stream == HOST else self.allocators[stream % MAX_DEVICES]
            allocator.free(block, self._await_streams(block) if block.recorded_streams else None)

    def _await_streams(self, block: Block) -> Clock:
        """Run and return the work for which ``record_stream`` holds a freed block back."""
        awaited: Clock = {}
        for stream in block.recorded_streams:
            join(awaited, self.streams.clocks[stream])  # with all that this stream has waited for
            with PlainTorch():
                self.streams.execute(self.streams.clocks[stream])
        return awaited

    def _move(self, target: int, source: int, size: int) -> None:
        """Copy the content of a resized storage from its old block to its new one."""
        with self.lock, PlainTorch():
            old, new = (self._blocks.get(address) or self._pinned[address] for address in (source, target))
            self.streams.execute(self.streams.clocks[self.backend.current_stream(-1)])
            new.written = old.written
            new.invented = old.invented
            new.missed_writes = old.missed_writes + bool(old.spans)
            if old.has_values:
                ctypes.memmove(target, source, size)
            else:
                new.has_values, new.constant = old.has_values, old.constant

    def _pinned_block(self, address: int) -> Block | None:
        with self.lock:
            inside = (b for b in self._pinned.values() if b.address <= address < b.address + b.size)
            return self._pinned.get(address) or next(inside, None)

    def _is_pinned(self, address: int) -> bool:
        return self._pinned_block(address) is not None

    def record_stream(self, address: int, stream: Stream) -> None:
        with self.lock:
            block = self._blocks.get(address) or self._pinned.get(address)
            if block is not None and stream != block.stream and stream not in block.recorded_streams:
                block.recorded_streams += (stream,)

    def access(self, tensor: Tensor, writes: bool = False) -> Access:
        """Describe a read or write of ``tensor``. Raises RuntimeError if its memory has been freed."""
        return self.accesses((tensor,), ((0, layout_of(tensor), writes, False),))[0]

    def accesses(self, tensors: Sequence[Tensor], uses: Iterable[Use]) -> list[Access]:
        """Describe the ``uses`` of ``tensors``, of which the reads come first.

        The first access to an allocation decides, by its size, whether the mock stores its data.
        """
        found: list[Access] = []
        for at, layout, writes, holds_indices in uses:
            tensor = tensors[at]
            address = tensor.data_ptr()
            if (block := self._blocks.get(address)) is None or not layout.is_cuda:
                block = self._block_around(tensor, layout)
            if block is not None and block.has_values is None:
                factor = 1 if layout.is_inexact else INTEGER_FACTOR
                if holds_indices and all(access.writes or access.exact for access in found):
                    factor = INDEX_FACTOR
                block.dtype, block.has_values = layout.dtype, block.requested <= self.compute_bytes * factor
            found.append(Access(tensor, layout, address, block, writes))
        return found

    def _block_around(self, tensor: Tensor, layout: Layout) -> Block | None:
        if not layout.nbytes:
            return None
        if not layout.is_cuda:
            return self._pinned_block(tensor.data_ptr())
        offset: Any = tensor.storage_offset()
        if (block := self._blocks.get(tensor.data_ptr() - offset * layout.item_bytes)) is None:
            raise RuntimeError(f"CUDA error: illegal memory access: {list(tensor.shape)} has no storage")
        return block

    # -- work ----------------------------------------------------------------------------------

    def enqueue(
        self, name: str, stream: Stream, accesses: Sequence[Access], work: Work | None = None
    ) -> None:
        """Register an operation on ``stream`` for timing and race detection. The caller holds the lock.

        Without ``work``, its predicted time is that of reading or writing each of its tensors once.
        """
        if self.fault is not None:
            self.fault()
        if self.recorder.active:
            work = work or Work(name, "memory", bytes=sum(distinct_bytes(each.tensor) for each in accesses))
            self.recorder.add_work(recording.LAUNCH, stream, work)
        streams, place = self.streams, program_place() if self.caller is None else self.caller.place
        operation = Operation(name, place, stream, streams.tick(stream))
        written, is_invented = [], False
        for access in accesses:
            if (block := access.block) is not None:
                if block.invented or not block.has_values:
                    is_invented = True
                if writes := access.writes:
                    written.append(block)
                    if self.tracks_elements and not access.has_values:
                        block.missed_writes += 1  # ``tracking.follow`` takes that back
                if self._checks_races:
                    block.recent.append((operation, access.address, access.layout, writes))
                    if stream != block.safe_stream or len(block.recent) > MAX_RECENT:
                        for race in block.races(streams):
                            self._report(race)
        for block in written:  # Placeholders spread to all results.
            block.written, block.invented = True, is_invented

    def skip(self, name: str) -> None:
        """Count a kernel whose results are placeholders."""
        self.skipped += 1
        self.on_skip(name)

    def as_hardware(self, damage: Action) -> None:
        """Run ``damage``, which corrupts GPU memory, with race detection off. It imitates a hardware fault,
        which follows no stream order and must not be reported as a race in the program."""
        with self.lock:
            self._checks_races = False
            try:
                damage()
            finally:
                self._checks_races = True

    def count_flops(self, flops: int) -> None:
        """Add ``flops`` to the model's floating-point operations, from which MFU is computed."""
        if in_backward():
            self.recorder.count_flops(flops, True)
            self.trend.backward_flops.add(flops)
        elif flops:
            self.recorder.count_flops(flops, False)

    def _report(self, race: Race) -> None:
        if self.is_withdrawn():
            return
        places = frozenset((race.first.place, race.second.place))
        if places in self._race_places or (race.reused and race.first.place in self._freed_early):
            return
        self._race_places.add(places)
        if self.ignores(str(race)):
            return
        if race.reused:  # The lines that get this memory next are innocent, and there may be dozens.
            self._freed_early.add(race.first.place)
        self.races.append(race)
        race.log()
        self.on_race(race)
        self.on_finding(str(race))

    def submit(self, stream: Stream, action: Action) -> None:
        """Schedule ``action``, which computes the operation last enqueued on ``stream``, or add it to the
        CUDA graph that is being captured. The caller holds the lock."""
        if capture := self.capture and self.capturing(stream):
            capture.actions.append(action)
        else:
            self.streams.submit(stream, action)

    def run_blocking(self, stream: Stream, action: Action) -> None:
        """Run ``action``, which waits for other processes, immediately and without holding the lock. If
        ``stream`` is capturing a CUDA graph, add the action to the graph instead."""
        with PlainTorch():
            with self.lock:
                if capture := self.capturing(stream):
                    capture.actions.append(action)
                    return
                self.streams.execute(self.streams.clocks[stream])
            action()

    def capturing(self, stream: Stream) -> Capture | None:
        capture = self.capture
        if capture is None or self.streams.clocks[stream].get(capture.stream, 0) < capture.tick:
            return None
        return capture

    # -- events and synchronization ------------------------------------------------------------

    def _record(self, event: int, stream: Stream) -> None:
        with self.lock:
            self._events[event] = dict(self.streams.clocks[stream]), time.monotonic_ns()
            self.recorder.add(recording.RECORD, stream, event)

    def _wait(self, event: int, stream: Stream) -> None:
        with self.lock:
            self.collect()  # this wait does not protect what was freed before it
            self.streams.wait(stream, self._events[event][0])
            self.recorder.add(recording.WAIT, stream, event)

    def _elapsed_ns(self, start: int, end: int) -> int:
        return self._events[end][1] - self._events[start][1]

    def _sync_event(self, event: int) -> None:
        with self.lock, PlainTorch():
            self.streams.synchronize(self._events[event][0])
            self._host_waits(recording.SYNC_EVENT, 0, event)

    def sync_stream(self, stream: Stream) -> None:
        with self.lock, PlainTorch():
            if self.capturing(stream):
                raise RuntimeError("CUDA error: operation not permitted when stream is capturing")
            self.streams.synchronize(self.streams.clocks[stream])
            self._host_waits(recording.SYNC_STREAM, stream)

    def sync_device(self, device: int) -> None:
        for collectives in list(self.in_flight):
            collectives.settle()
        with self.lock, PlainTorch():
            for stream, clock in list(self.streams.clocks.items()):
                if stream % MAX_DEVICES == device and not self.capturing(stream):
                    self.streams.synchronize(clock)
                    self._host_waits(recording.SYNC_STREAM, stream)

    def _host_waits(self, action: int, stream: Stream, event: int = 0) -> None:
        """Record that the host waits for the GPU. Ignore background threads, which do not delay a step."""
        if threading.current_thread() is threading.main_thread() or in_backward():
            self.recorder.add(action, stream, event)


def mark_invented(accesses: Sequence[Access]) -> None:
    for access in accesses:
        if access.writes and access.block is not None:
            access.block.invented = True


def host_view(tensor: Tensor) -> Tensor:
    """Return a CPU tensor that shares the memory of ``tensor``. It does not keep that memory allocated."""
    view: Tensor = torch.ops.mock_gpu.host_view.default(tensor) if tensor.is_cuda else tensor
    return view


def shared_view(tensor: Tensor, layout: Layout) -> Tensor:
    """Return a ``host_view`` that other callers get too, so its shape and strides must stay as they are.

    It stays valid after a free, because the allocator never unmaps memory.
    """
    if not layout.is_cuda:
        return tensor
    key = tensor.data_ptr(), tensor.storage_offset(), layout, tensor.is_conj(), tensor.is_neg()
    if (view := _shared_views.get(key)) is None:
        if len(_shared_views) >= MAX_SHARED_VIEWS:
            _shared_views.clear()
        view = _shared_views[key] = host_view(tensor)
    return view


def stream_key(stream: torch.Stream) -> Stream:
    return stream.stream_id * MAX_DEVICES + stream.device_index
