"""Follows one element of each tensor that is too large to have values: its *tracked element*.

The tracked element is the tensor's first element, and lies where that element would. Copies and elementwise
operators compute it, and these are what optimizers, averages and ``state_dict`` mostly consist of. To a
reader, all elements equal the tracked element. Any other write is counted in ``Block.missed_writes``.

A block that holds several tensors, such as a gradient bucket, has a ``Span`` for each. A small one keeps all
its values, so that no result depends on whether a tensor is a view or has a block of its own. The
gradients of a replica that trains are views, and those of one that catches up are not.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache, partial
from typing import Any, Final

import torch
from torch import Tensor

from .allocator import Block, Span
from .calls import Call, leaves, tensors_in
from .machine import MAX_SHARED_VIEWS, Access, Machine, PlainTorch, host_view
from .origins import in_backward
from .repeats import MEMORY
from .streams import Action

FIRST_VALUE: Final = 2**-10  # neither 0 nor a placeholder, and small enough for an update to move in bfloat16


def begin(machine: Machine) -> None:
    """Give each large tensor of floats a tracked element, and follow those from now on."""
    with _on_host(machine):
        machine.tracks_elements = True
        for block in machine.blocks():
            block.missed_writes = 0
            if not (block.has_values or block.spans) and block.dtype and block.dtype.is_floating_point:
                block.spans = [_span(machine, block.address, block.requested, block.dtype)]
                _values(block.spans[0]).fill_(FIRST_VALUE)


@contextmanager
def updating(machine: Machine) -> Iterator[None]:
    """Give new tensors a tracked element too. Elsewhere, only results of tensors that have one do."""
    machine.new_blocks = set()
    try:
        yield
    finally:
        machine.new_blocks = None


def keep(machine: Machine, tensor: Tensor, value: float | None = None) -> None:
    """Let the dense ``tensor`` have its own tracked element, or all its values if it is small. If ``value``
    is given, fill it with that. This is no operation of the program, so it takes no time and has no
    stream."""
    with _on_host(machine):
        access = machine.access(tensor)
        if access.block is not None and not access.has_values:
            kept = _values(_split_off(machine, access.block, tensor))
        else:
            kept = host_view(tensor)
        if value is not None:
            kept.fill_(value)


def is_followed(machine: Machine, tensor: Tensor) -> bool:
    """Return whether the values or the tracked element of ``tensor`` reflect all writes to it."""
    with machine.lock, PlainTorch():
        block = machine.access(tensor).block
        return block is None or not block.missed_writes


def uniform(machine: Machine, access: Access) -> Tensor:
    """Return a CPU tensor of the shape of ``access``, all of whose elements are its tracked element."""
    with _on_host(machine):
        return _elements(access, 0, 1)[0].clone().expand(access.tensor.shape)


def is_wanted(machine: Machine, accesses: Sequence[Access]) -> bool:
    """Return whether to follow a skipped operator. Forward and backward passes keep their placeholders."""
    if machine.new_blocks is not None:
        return True
    if in_backward() or not any(access.is_tracked for access in accesses):
        return False
    return not (torch.is_grad_enabled() and any(access.tensor.requires_grad for access in accesses))


def follow_copy(machine: Machine, into: Access, out_of: Access) -> list[Action]:
    """Return the actions that carry the tracked elements along in a skipped copy."""
    target, source = into.tensor, out_of.tensor
    crosses = machine.tracks_elements and target.is_cuda != source.is_cuda
    if not (crosses or out_of.is_tracked or into.is_tracked or machine.new_blocks is not None):
        return []
    if not target.is_cuda and target.nbytes > machine.compute_bytes:  # its other pages must stay untouched
        first = target[(0,) * target.ndim]
        return [partial(first.copy_, _elements(out_of, 0, 1)[0])] if out_of.is_tracked else []
    actions = follow(machine, lambda given: given, Call((source,), {}), [target], overwrites=True)
    if into.block and out_of.block and _is_whole(out_of) and _is_whole(into):
        into.block.missed_writes += out_of.block.missed_writes
    return actions


def follow(
    machine: Machine, function: Callable[..., Any], call: Call, targets: Sequence[Tensor], overwrites: bool
) -> list[Action]:
    """Return the actions that compute an elementwise ``call`` for the stored elements of ``targets``.

    Those are arguments that ``function`` changes, or else its results. Call this after ``Machine.enqueue``.
    """
    lead, *others = written = [machine.access(target) for target in targets]
    if not (lead.tensor.is_floating_point() or lead.is_tracked):
        return []
    given = [machine.access(tensor) for tensor in tensors_in(*call.args, *call.kwargs.values())]
    is_in_place = any(access.tensor is lead.tensor for access in given)
    sources = [access for access in given if access.tensor is not lead.tensor] if overwrites else None

    def action(view: Callable[[Access], Tensor]) -> Action:
        on_cpu = call.on("cpu", lambda tensor: view(machine.access(tensor)))
        return partial(_compute, function, on_cpu, [] if is_in_place else list(map(view, written)))

    if all(access.has_values for access in written):
        return [action(_whole)]
    if any(access.has_values for access in written):
        return []
    runs = _runs_written(machine, lead, sources)
    if any([_runs_written(machine, other, sources) != runs for other in others]):
        runs = [(0, 1)]  # they are divided differently
    return [action(partial(_run_of, lead.tensor, *run)) for run in runs]


def _compute(function: Callable[..., Any], call: Call, results: list[Tensor]) -> None:
    for target, value in zip(results, leaves(call.apply(function)), strict=False):
        target.copy_(value)


def _runs_written(machine: Machine, target: Access, sources: list[Access] | None) -> list[tuple[int, int]]:
    """Return the (offset, count) of the stored elements of ``target``. It is overwritten from ``sources``,
    or changed in place if that is None."""
    tensor, block = target.tensor, target.block
    assert block is not None
    start, item = tensor.data_ptr(), tensor.itemsize
    if not block.spans:
        _cover(machine, block, tensor.dtype)
        if machine.new_blocks is not None:
            machine.new_blocks.add(block)
    for source in sources or ():  # a bucket passes its division on
        if _is_aligned(source.tensor, tensor) and len(spans := _inside(source)) > 1:
            for span in spans:
                first, end = ((at - source.tensor.data_ptr()) // span.dtype.itemsize for at in span[:2])
                _split_off(machine, block, tensor.view(-1)[first:end])
    # A lasting tensor is never divided, since only one tracked element of it reaches another replica.
    if block in (machine.new_blocks or ()) and tensor.is_contiguous() and not _inside(target):
        _split_off(machine, block, tensor)
    spans = _inside(target)
    if sum(span.end - span.start for span in spans) == tensor.nbytes:
        is_new = sources is not None and _is_whole(target)
        block.missed_writes = 0 if is_new else block.missed_writes - 1
    elif not spans and (span := block.span_at(start)).start == start and span.dtype == tensor.dtype:
        return [(0, 1)]
    return [((span.start - start) // item, span.stored_bytes // item) for span in spans]


def _inside(access: Access) -> list[Span]:
    tensor, block = access.tensor, access.block
    start = tensor.data_ptr()
    alike = (span for span in (block.spans if block else ()) if span.dtype == tensor.dtype)
    return [span for span in alike if start <= span.start and span.end <= start + tensor.nbytes]


def _is_whole(access: Access) -> bool:
    return access.block is not None and access.tensor.nbytes == access.block.requested


def _is_aligned(one: Tensor, other: Tensor) -> bool:
    return one.numel() == other.numel() and one.is_contiguous() and other.is_contiguous()


def _whole(access: Access) -> Tensor:
    tensor = access.tensor
    if not access.has_values:
        return _elements(access, 0, 1)[0].expand(tensor.shape)
    return host_view(tensor) if tensor.is_cuda or tensor.ndim else tensor.clone()


def _run_of(lead: Tensor, offset: int, count: int, access: Access) -> Tensor:
    """Return the elements of an operand that belong to a run of those of ``lead``."""
    if not access.tensor.ndim:
        return _whole(access)
    if access.tensor is lead or _is_aligned(access.tensor, lead):
        return _elements(access, offset, count)
    return _elements(access, 0, 1).expand(count)


def _elements(access: Access, offset: int, count: int) -> Tensor:
    """Return ``count`` elements in the order of memory, as a view if they are stored on the device."""
    tensor, block = access.tensor, access.block
    address = tensor.data_ptr() + offset * tensor.itemsize
    if block is None:  # pageable memory may be freed before the operation runs
        return _memory(address, count, tensor.dtype).clone()
    if block.has_values or block.stores(address, count * tensor.itemsize):
        return _memory(address, count, tensor.dtype)
    if block.spans and (span := block.span_at(address)).dtype == tensor.dtype:
        return _values(span)[:1].expand(count)
    return torch.full((count,), _placeholder(block, tensor.dtype), dtype=tensor.dtype)


def _placeholder(block: Block, dtype: torch.dtype) -> float:
    return 1 if dtype.is_floating_point else block.constant or 0


def _cover(machine: Machine, block: Block, dtype: torch.dtype) -> None:
    with _on_host(machine):
        block.spans = [_span(machine, block.address, block.requested, dtype)]
        _values(block.spans[0]).fill_(_placeholder(block, dtype))


def _split_off(machine: Machine, block: Block, tensor: Tensor) -> Span:
    """Give ``tensor`` a span of its own. It and its neighbours keep the values that a reader saw."""
    if not block.spans:
        _cover(machine, block, tensor.dtype)
    own = _span(machine, tensor.data_ptr(), tensor.nbytes, tensor.dtype)
    first, last = block.span_at(own.start), block.span_at(own.end - 1)
    if first == own:
        return own
    block.missed_writes += first != last  # several tracked elements become one
    before = first._replace(end=own.start, stored_bytes=min(first.stored_bytes, own.start - first.start))
    after = Span(own.end, last.end, last.dtype, last.dtype.itemsize)
    with _on_host(machine):
        if after.start < after.end:
            _values(after).copy_(_values(last)[0].clone())
        _values(own).copy_(_values(first)[0].clone())
    replaced = slice(block.spans.index(first), block.spans.index(last) + 1)
    block.spans[replaced] = [span for span in (before, own, after) if span.start < span.end]
    return own


def _span(machine: Machine, start: int, size: int, dtype: torch.dtype) -> Span:
    return Span(start, start + size, dtype, size if size <= machine.compute_bytes else dtype.itemsize)


def _values(span: Span) -> Tensor:
    return _memory(span.start, span.stored_bytes // span.dtype.itemsize, span.dtype)


@lru_cache(MAX_SHARED_VIEWS)
def _memory(address: int, count: int, dtype: torch.dtype) -> Tensor:
    return torch.frombuffer(MEMORY[address : address + count * dtype.itemsize], dtype=dtype)


@contextmanager
def _on_host(machine: Machine) -> Iterator[None]:
    """Let the caller touch the device's memory, which needs the work that ``--order-seed`` has delayed."""
    with machine.lock, PlainTorch():
        machine.streams.execute_all()
        yield
