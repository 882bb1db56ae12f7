"""Implements ``copy_`` to, from and between mock GPUs, synchronizing wherever CUDA would."""

from __future__ import annotations

from functools import partial

from torch import Tensor

from ..timing.work import Work
from . import placeholders, refusals, witnesses, workloads
from .machine import Access, Machine, PlainTorch, host_view
from .streams import Action


def copy(machine: Machine, target: Tensor, source: Tensor | float, non_blocking: bool = False) -> Tensor:
    """Run ``target.copy_(source)``. The host waits for a copy to pageable memory, and for any copy to or from
    the host that is not ``non_blocking``."""
    with machine.lock, PlainTorch():
        if not isinstance(source, Tensor):
            return target.fill_(source)
        if source.shape != target.shape:
            source = source.expand(target.shape)
        if not target.numel():
            return target
        if (source.data_ptr(), source.stride()) != (target.data_ptr(), target.stride()):
            refusals.check_writable(target)
            refusals.check_overlap(target, source)
        out_of = machine.access(source)
        into = machine.access(target, True, out_of.exact and source.is_contiguous())
        stream, *others = (
            machine.backend.current_stream(t.get_device()) for t in (source, target) if t.is_cuda
        )
        streams = machine.streams
        for other in others:
            streams.wait(stream, streams.clocks[other])
            if other != stream:
                machine.recorder.order(other, stream)
        machine.enqueue("copy_", stream, (out_of, into), _work(target, source))
        if action := _action(machine, into, out_of):
            machine.submit(stream, action)
        if machine.has_witnesses and not (into.has_values and out_of.has_values):
            for action in witnesses.follow_copy(machine, into, out_of):
                machine.submit(stream, action)
        for other in others:
            streams.wait(other, streams.clocks[stream])
            if other != stream:
                machine.recorder.order(stream, other)
        if not others:
            if pinned := (out_of if target.is_cuda else into).block:
                machine.record_stream(pinned.address, stream)
            if not non_blocking or into.block is None:
                machine.sync_stream(stream)
        return target


def _work(target: Tensor, source: Tensor) -> Work:
    if target.is_cuda != source.is_cuda:
        return Work("copy_", "host_copy", bytes=target.nbytes)
    if target.device != source.device:  # It passes the link between two GPUs, as a broadcast does.
        return Work("copy_", "broadcast", bytes=target.nbytes, ranks=2, per_host=2)
    return workloads.memory_work(
        "copy_", [source], [target], target.nbytes + workloads.distinct_bytes(source)
    )


def _action(machine: Machine, into: Access, out_of: Access) -> Action | None:
    if into.has_values and out_of.has_values:
        machine.computed += 1
        source = out_of.tensor.clone() if out_of.block is None else host_view(out_of.tensor)
        return partial(host_view(into.tensor).copy_, source)
    machine.skipped += 1
    constant: float = 0
    if not placeholders.is_inexact(into.tensor):
        source = host_view(out_of.tensor) if out_of.has_values else placeholders.uniform(out_of)
        constant = source[(0,) * source.ndim].to(into.tensor.dtype).item()
    if into.block is not None and not into.has_values:
        into.block.constant = None if placeholders.is_inexact(into.tensor) else constant
        return None
    if not into.tensor.is_cuda and into.tensor.nbytes > machine.compute_bytes and not constant:
        return into.tensor.zero_  # which returns its pages to the system
    return partial(placeholders.fill, host_view(into.tensor), constant)
