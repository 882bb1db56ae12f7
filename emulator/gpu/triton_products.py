"""Counts the matmul FLOPs of one launch of a Triton kernel.

Triton's interpreter runs one program instance, in which loads return zeros and stores do nothing. The FLOPs
of each ``tl.dot`` are added up, and multiplied by the size of the grid. The instance is the one in the middle
of the grid, because that one does the average work even under a causal mask.
"""

import contextlib
import itertools
import math
import warnings
from collections.abc import Sequence
from functools import cache
from importlib import import_module
from typing import Any

import numpy as np
import torch
from torch import Tensor

from .calls import leaves, map_tensors, signature
from .workloads import guessed_product_flops

MOST_ACCESSES = 100_000  # of one program, which may otherwise wait for ever for a lock that reads as zero
MAX_SIGNATURES = 4096
_counted: dict[Any, int] = {}


def launch_flops(
    kernel: Any, tensors: Sequence[Tensor], grid: Any, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> int:
    """Return the matmul FLOPs of one Triton kernel launch. If the kernel's loops depend on data, or the
    interpreter cannot run it, estimate them from the sizes of ``tensors``."""
    if not _multiplies(kernel.fn):
        return 0
    if has_descriptor(args, kwargs):
        return guessed_product_flops(tensors)  # The interpreter would copy the tensor of a descriptor.
    key = kernel.fn, repr(signature(args, kwargs)[0]), None if callable(grid) else tuple(grid)
    if key not in _counted:
        if len(_counted) >= MAX_SIGNATURES:
            _counted.clear()
        _counted[key] = 0
        with contextlib.suppress(Exception), warnings.catch_warnings(action="ignore"):  # numpy's, about zeros
            _counted[key] = _count(kernel, grid, args, kwargs)
    return _counted[key] or guessed_product_flops(tensors)


def has_descriptor(args: Sequence[Any], kwargs: dict[str, Any]) -> bool:
    """Return whether a launch gets a tensor through a ``TensorDescriptor`` instead of a pointer."""
    return any(hasattr(value, "block_shape") for value in leaves([*args, *kwargs.values()]))


@cache
def _multiplies(function: Any) -> bool:
    """Return whether a kernel's function, or one that it calls, has a matrix product."""
    seen = {function}
    waiting = [function]
    while waiting:
        caller = waiting.pop()
        if {"dot", "dot_scaled"} & set(caller.__code__.co_names):
            return True
        named = (getattr(caller.__globals__.get(name), "fn", None) for name in caller.__code__.co_names)
        called = {each for each in named if hasattr(each, "__code__")} - seen
        seen |= called
        waiting += called
    return False


def _count(kernel: Any, grid: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> int:
    interpreter = import_module("triton.runtime.interpreter")
    builder = interpreter.interpreter_builder
    sizes = grid(dict(zip(kernel.arg_names, args, strict=False), **kwargs)) if callable(grid) else grid
    sizes = (*map(int, sizes), 1, 1)[:3]
    products: list[int] = []
    accesses = itertools.count()

    def zeros(pointers: Any, *options: Any) -> Any:
        if next(accesses) > MOST_ACCESSES:
            raise TimeoutError
        kind = pointers.get_element_ty()
        return interpreter.TensorHandle(np.zeros(pointers.data.shape, interpreter._get_np_dtype(kind)), kind)

    def dot(left: Any, right: Any, total: Any, *options: Any) -> Any:
        products.append(2 * left.data.size * right.data.shape[-1])
        return total

    def enter_the_middle(*index: int) -> None:
        builder.grid_dim = sizes
        builder.grid_idx = tuple(size // 2 for size in sizes)

    stand_ins = {
        "create_masked_load": zeros,
        "create_masked_store": lambda *args: None,
        "create_atomic_cas": zeros,
        "create_atomic_rmw": lambda operation, pointers, *options: zeros(pointers),
        "create_dot": dot,
        "set_grid_idx": enter_the_middle,
    }
    vars(builder).update(stand_ins)
    try:
        options = {name: map_tensors(_pointer, value) for name, value in kwargs.items()}
        run = interpreter.InterpretedFunction(kernel.fn).run
        run(*map_tensors(_pointer, args), grid=(1,), warmup=False, **options)
    finally:
        for name in stand_ins:
            delattr(builder, name)
    return sum(products) * math.prod(sizes)


def _pointer(tensor: Tensor) -> Tensor:
    """Return a one-element CPU tensor of the same dtype, to pass as a pointer. It is never read."""
    return torch.empty(1, dtype=tensor.dtype, device="cpu")
