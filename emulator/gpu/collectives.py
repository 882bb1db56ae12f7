"""Computes the results of mock collectives. Tensors too large to hold real data take part, but send none."""

from collections.abc import Callable, Sequence
from functools import reduce
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from . import placeholders
from .exchange import Exchange, Message, Parts

OPERATIONS: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "SUM": torch.add, "AVG": torch.add, "PREMUL_SUM": torch.add, "PRODUCT": torch.mul, "MIN": torch.minimum,
    "MAX": torch.maximum, "BAND": torch.bitwise_and, "BOR": torch.bitwise_or, "BXOR": torch.bitwise_xor,
}  # fmt: skip


def encode(tensor: Tensor | None) -> bytes | None:
    if tensor is None:
        return None
    flat = torch.empty(tensor.numel(), dtype=tensor.dtype)
    flat.view(tensor.shape).copy_(tensor)
    return flat.view(torch.uint8).numpy().tobytes()


def store(target: Tensor | None, content: bytes | None) -> None:
    """Copy the received bytes ``content`` into the tensor ``target``, or placeholder values if ``content`` is
    None. Raises DistBackendError if the sizes differ."""
    if target is None:
        return
    if content is None:
        placeholders.fill(target)
    elif len(content) != target.nbytes:
        raise dist.DistBackendError(
            f"a collective delivers {len(content)} bytes to a tensor of {target.nbytes}"
        )
    elif content:
        target.copy_(torch.frombuffer(bytearray(content), dtype=target.dtype).view(target.shape))


class Collective(NamedTuple):
    """Carries out one collective at the rank whose index in the group is ``own``. Its tensors are CPU views
    of mock GPU memory, or None for tensors whose data the mock does not store."""

    exchange: Exchange
    own: int
    call: str
    place: str
    inputs: list[Tensor | None]
    outputs: list[Tensor | None]
    gpu: str

    def message(self, tensors: Sequence[Tensor | None]) -> Message:
        return Message(self.call, self.place, [[encode(tensor) for tensor in tensors]], gpu=self.gpu)

    def _from_members(self, inputs: Sequence[Tensor | None]) -> list[Parts]:
        parts = self.exchange.collect(self.message(inputs))
        return [parts[process] for process in self.exchange.process_of]

    def _reduced(self, op: Any) -> Parts:
        def combine(parts: list[Parts]) -> list[Parts]:
            columns = zip(self.inputs, zip(*parts, strict=True), strict=True)
            return [[_reduce(op, own, column, self.exchange.weights) for own, column in columns]]

        return self.exchange.collect(self.message(self.inputs), combine)[0]

    def all_reduce(self, op: Any) -> None:
        for output, content in zip(self.outputs, self._reduced(op), strict=False):
            store(output, content)

    def reduce_scatter(self, op: Any) -> None:
        store(self.outputs[0], self._reduced(op)[self.own])

    def reduce_scatter_single(self, op: Any) -> None:
        for output, content in zip(self.outputs, self._reduced(op), strict=True):
            if output is not None:
                store(output, content and content[self.own * output.nbytes : (self.own + 1) * output.nbytes])

    def gather(self) -> None:
        for output, parts in zip(self.outputs, self._from_members(self.inputs), strict=False):
            store(output, parts[0])

    def gather_single(self) -> None:
        needed = [None if out is None else own for own, out in zip(self.inputs, self.outputs, strict=True)]
        members = self._from_members(needed)
        for index, output in enumerate(self.outputs):
            store(output, _joined([parts[index] for parts in members]))

    def scatter(self, root: int, index: int) -> None:
        """Copy input ``index`` of the member ``root`` into every output."""
        parts = self._from_members(self.inputs)[root]
        for output in self.outputs:
            store(output, parts[index] if parts else None)

    def all_to_all(self) -> None:
        for output, parts in zip(self.outputs, self._from_members(self.inputs), strict=True):
            store(output, parts[self.own])

    def all_to_all_single(self, rows: list[int]) -> None:
        (own,) = self.inputs
        members = self._from_members([None] * len(rows) if own is None else own.split_with_sizes(rows))
        store(self.outputs[0], _joined([parts[self.own] for parts in members]))


def _joined(parts: Parts) -> bytes | None:
    return None if None in parts else b"".join(part or b"" for part in parts)


def _reduce(
    op: Any, own: Tensor | None, contents: Sequence[bytes | None], weights: list[int]
) -> bytes | None:
    if own is None or not all(contents):
        return None
    name = op.op.name
    operation = OPERATIONS[name]
    values = [torch.frombuffer(bytearray(content or b""), dtype=own.dtype) for content in contents]
    pairs = zip(values, weights, strict=True)
    total = reduce(operation, (_repeated(operation, value, weight) for value, weight in pairs))
    if name == "AVG":
        total = total / sum(weights)
    elif name == "PREMUL_SUM":
        total = total * float(op.__getstate__()[1])
    return encode(total.to(own.dtype))


def _repeated(operation: Callable[[Tensor, Tensor], Tensor], value: Tensor, times: int) -> Tensor:
    """Return the reduction of ``times`` copies of ``value``."""
    if times == 1:
        return value
    doubled = _repeated(operation, operation(value, value), times // 2)
    return operation(doubled, value) if times % 2 else doubled
