"""Implements ``copy_`` to, from and between mock GPUs, synchronizing wherever CUDA would."""

from functools import lru_cache, partial

from torch import Tensor
from torch._C import DisableTorchFunction

from . import placeholders, refusals, tracking, workloads
from .layouts import Layout, layout_of
from .machine import INDEX_TYPES, Access, Machine, Use, host_view, key_guard, shared_view
from .streams import Action, Stream
from .timing.work import Work

MAX_PLANS = 1 << 14
_KEY_GUARD = key_guard()  # It is slow, so it surrounds only the calls of other operators.


def copy(machine: Machine, target: Tensor, source: Tensor | float, non_blocking: bool = False) -> Tensor:
    """Run ``target.copy_(source)``. The host waits for a copy to pageable memory, and for any copy to or from
    the host that is not ``non_blocking``."""
    with machine.lock, DisableTorchFunction():
        if not isinstance(source, Tensor):
            with _KEY_GUARD:
                return target.fill_(source)
        written, read = layout_of(target), layout_of(source)
        if read.shape != written.shape:
            with _KEY_GUARD:
                read = layout_of(source := source.expand(written.shape))
        if not written.nbytes:
            return target
        if source.data_ptr() != target.data_ptr() or read.strides != written.strides:
            if 0 in written.strides:
                refusals.check_writable(target)
            refusals.check_overlap(target, source)
        uses, work, device = _plan(written, read)
        out_of, into = accesses = machine.accesses((source, target), uses)
        stream = other = machine.backend.current_stream(device)
        if work.kind == "broadcast":
            other = machine.backend.current_stream(written.device.index)
            _order(machine, other, stream)
        machine.enqueue("copy_", stream, accesses, work)
        if written.is_inexact and into.block is not None and not into.has_values:
            machine.skipped += 1
            into.block.constant = None
        else:
            with _KEY_GUARD:
                if action := _action(machine, into, out_of):
                    machine.submit(stream, action)
        if machine.tracks_elements and not (into.has_values and out_of.has_values):
            with _KEY_GUARD:
                for action in tracking.follow_copy(machine, into, out_of):
                    machine.submit(stream, action)
        if other != stream:
            _order(machine, stream, other)
        if work.kind == "host_copy":
            if pinned := (out_of if written.is_cuda else into).block:
                machine.record_stream(pinned.address, stream)
            if not non_blocking or into.block is None:
                machine.sync_stream(stream)
        return target


def _order(machine: Machine, earlier: Stream, later: Stream) -> None:
    machine.streams.wait(later, machine.streams.clocks[earlier])
    machine.recorder.order(earlier, later)


@lru_cache(MAX_PLANS)
def _plan(written: Layout, read: Layout) -> tuple[list[Use], Work, int]:
    """Return the uses of the source and the target, the work, and the GPU that does it."""
    holds_indices = written.dtype in INDEX_TYPES and read.on("meta").empty().is_contiguous()
    uses = [(0, read, False, False), (1, written, True, holds_indices)]
    return uses, _work(written, read), (read if read.is_cuda else written).device.index


def _work(written: Layout, read: Layout) -> Work:
    if written.is_cuda != read.is_cuda:
        return Work("copy_", "host_copy", bytes=written.nbytes)
    if written.device != read.device:  # It passes the link between two GPUs, as a broadcast does.
        return Work("copy_", "broadcast", bytes=written.nbytes, ranks=2, per_host=2)
    target, source = written.on("meta").empty(), read.on("meta").empty()
    moved = written.nbytes + workloads.distinct_bytes(source)
    return workloads.memory_work("copy_", [source], [target], moved)


def _action(machine: Machine, into: Access, out_of: Access) -> Action | None:
    if (keeps := into.has_values) and out_of.has_values:
        machine.computed += 1
        source = out_of.tensor.clone() if out_of.block is None else shared_view(out_of.tensor, out_of.layout)
        return partial(shared_view(into.tensor, into.layout).copy_, source)
    machine.skipped += 1
    constant: float = 0
    if not into.layout.is_inexact:
        source = host_view(out_of.tensor) if out_of.has_values else placeholders.uniform(out_of)
        constant = source[(0,) * source.ndim].to(into.tensor.dtype).item()
    if into.block is not None and not keeps:
        into.block.constant = constant
        return None
    if not into.tensor.is_cuda and into.tensor.nbytes > machine.compute_bytes and not constant:
        return into.tensor.zero_  # which returns its pages to the system
    return partial(placeholders.fill, shared_view(into.tensor, into.layout), constant)
