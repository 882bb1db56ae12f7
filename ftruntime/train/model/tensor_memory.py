"""Finds the memory of a tensor, whatever its strides and whether it is plain, sharded or quantised."""

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor


def local(tensor: Tensor) -> Tensor:
    """Return this rank's shard of ``tensor``, detached and sharing its memory."""
    return (tensor._local_tensor if isinstance(tensor, DTensor) else tensor).detach()


def memory_order(tensor: Tensor) -> list[int]:
    """Return the dimensions of ``tensor`` from the outermost in memory to the innermost."""
    dims = list(range(tensor.ndim))
    return dims if tensor.is_contiguous() else sorted(dims, key=lambda dim: -tensor.stride()[dim])


def is_dense(tensor: Tensor) -> bool:
    """Return whether the elements of ``tensor`` fill one block of memory, in any order of dimensions."""
    if tensor.layout != torch.strided:
        return False
    return tensor.is_contiguous() or tensor.permute(memory_order(tensor)).is_contiguous()


def bytes_of(tensor: Tensor) -> Tensor:
    """Return the memory of this rank's shard of a dense tensor, as a flat tensor of bytes."""
    shard = local(tensor)
    if not shard.is_contiguous():
        shard = shard.permute(memory_order(shard))
    return shard.view(-1).view(torch.uint8)


def inner_tensors(tensor: Tensor, name: str = "") -> Iterator[tuple[str, Tensor]]:
    """Yield (name, tensor) for each tensor that holds the content of ``tensor``.

    A plain tensor or DTensor yields itself under ``name``. A subclass that wraps other tensors yields those,
    with their attribute names appended to ``name``.
    """
    shard: Any = tensor._local_tensor if isinstance(tensor, DTensor) else tensor
    if not hasattr(shard, "__tensor_flatten__"):
        yield name, tensor
        return
    for attribute in shard.__tensor_flatten__()[0]:
        if isinstance(inner := getattr(shard, attribute), Tensor):
            yield from inner_tensors(inner, f"{name}.{attribute}")


def parameter_tensors(param: Tensor) -> list[tuple[str, Tensor]]:
    """Return ``inner_tensors``, plus the scales that a quantised parameter keeps in its attributes."""
    found = list(inner_tensors(param))
    if not param.requires_grad and type(param) not in (nn.Parameter, DTensor) and found[0][1] is param:
        own = {tensor.data_ptr(): (name, tensor) for name, tensor in _attribute_tensors(param, "", depth=3)}
        found += [pair for address, pair in own.items() if address != param.data_ptr()]
    return found


def _attribute_tensors(holder: object, name: str, depth: int) -> Iterator[tuple[str, Tensor]]:
    for key, value in getattr(holder, "__dict__", {}).items():
        if isinstance(value, Tensor):
            yield f"{name}.{key}", value
        elif depth > 1 and not callable(value):
            yield from _attribute_tensors(value, f"{name}.{key}", depth - 1)


def zeros_maker(tensor: Any) -> Callable[[], Tensor]:
    """Return a function that makes a zero-filled tensor with the class, shape and layout of ``tensor``. The
    function holds no reference to ``tensor``, whose memory can therefore be freed."""
    shape = tensor.shape
    if not hasattr(tensor, "__tensor_flatten__"):
        order = memory_order(tensor) if is_dense(tensor) else list(range(tensor.ndim))
        options = {"dtype": tensor.dtype, "device": tensor.device}
        return lambda: torch.empty_permuted(shape, order, **options).zero_()
    names, context = tensor.__tensor_flatten__()
    inner = {name: getattr(tensor, name) for name in names}
    makers = {name: zeros_maker(value) for name, value in inner.items() if isinstance(value, Tensor)}
    others = {name: value for name, value in inner.items() if name not in makers}
    rebuild = type(tensor).__tensor_unflatten__
    stride = tensor.stride()
    return lambda: rebuild(others | {name: make() for name, make in makers.items()}, context, shape, stride)
