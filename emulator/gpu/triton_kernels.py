"""Triton kernels on mock GPUs: Triton's interpreter computes them on small tensors, else they are skipped."""

import contextlib
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from . import placeholders
from .calls import leaves, map_tensors
from .cuda_module import replace
from .machine import Access, Machine, PlainTorch, host_view, mark_invented
from .timing.work import Work
from .triton_products import has_descriptor, launch_flops
from .workloads import distinct_bytes

# For one block, by capability. The smaller GPUs have the default.
SHARED_MEMORY_BYTES = {(8, 0): 163 << 10, (9, 0): 227 << 10, (10, 0): 227 << 10}


def patch_triton(machine: Machine) -> None:
    """Give Triton a driver for mock GPUs, and replace the launch of its kernels."""
    jit = import_module("triton.runtime.jit").JITFunction
    replace(jit, run=lambda *args, **kwargs: _launch(machine, *args, **kwargs), __call__=_call_in_kernel)
    replace(import_module("triton.runtime.autotuner").Autotuner, _bench=lambda *_, **__: [0.0])
    import_module("triton.runtime").driver.set_active(_driver(machine))
    interpreter = import_module("triton.runtime.interpreter")
    interpret, by_element = interpreter.InterpretedFunction.run, interpreter.ReduceOps.generic_reduce

    def run(kernel: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Route CUDA launches to the mock even with TRITON_INTERPRET=1: mock tensors may hold no data."""
        if any(tensor.is_cuda for tensor in _tensors(args, kwargs)):
            return _launch(machine, kernel, *args, **kwargs)
        return interpret(kernel, *args, **kwargs)

    def reduce(own: Any, values: Any) -> Any:  # tl.sort is made of xors, and by element it takes minutes
        is_xor = own.combine_fn is import_module("triton.language.standard")._xor_combine
        return own.min_max(values, np.bitwise_xor.reduce) if is_xor else by_element(own, values)

    replace(interpreter.InterpretedFunction, run=run)
    replace(interpreter.ReduceOps, generic_reduce=reduce)


def _tensors(args: Sequence[Any], kwargs: dict[str, Any]) -> list[Tensor]:
    values = (getattr(value, "base", value) for value in leaves([*args, *kwargs.values()]))  # of descriptors
    return [value for value in values if isinstance(value, Tensor)]


def _driver(machine: Machine) -> SimpleNamespace:
    major, minor = machine.model.capability
    target = import_module("triton.backends.compiler").GPUTarget("cuda", 10 * major + minor, 32)
    properties = {
        "multiprocessor_count": machine.model.multiprocessors,
        "max_shared_mem": SHARED_MEMORY_BYTES.get((major, minor), 99 << 10),
        "max_num_regs": 65536,
        "warpSize": 32,
    }
    return SimpleNamespace(
        get_current_target=lambda: target,
        get_current_device=torch.cuda.current_device,
        get_current_stream=lambda device=None: torch.cuda.current_stream(device).cuda_stream,
        get_active_torch_device=lambda: torch.device("cuda", torch.cuda.current_device()),
        get_device_interface=lambda: torch.cuda,
        utils=SimpleNamespace(get_device_properties=lambda device: properties),
    )


def _interpreted(kernel: Any) -> Any:
    return import_module("triton.runtime.interpreter").InterpretedFunction(kernel.fn)


def _call_in_kernel(function: Any, /, *args: Any, **kwargs: Any) -> Any:
    return _interpreted(function)(*args, **kwargs)


def _launch(machine: Machine, kernel: Any, /, *args: Any, grid: Any, warmup: bool, **kwargs: Any) -> Any:
    """Interpret or skip one launch, and return a stand-in for the compiled kernel."""
    compiled = SimpleNamespace(n_regs=0, n_spills=0, metadata=SimpleNamespace(shared=0))
    if warmup:
        return compiled
    name = kernel.__name__
    tensors = _tensors(args, kwargs)
    with machine.lock, PlainTorch():
        if any(t.is_cpu and t.numel() and not t.is_pinned() for t in tensors):
            raise ValueError(f"Pointer argument of {name} cannot be accessed from Triton (cpu tensor?)")
        accesses = [machine.access(tensor) for tensor in tensors]
        # A kernel does not declare its outputs. Those that nothing has written yet can only be outputs.
        for access in accesses:
            access.writes = bool(access.block and not access.block.written)
        stream = machine.backend.current_stream(-1)
        flops = launch_flops(kernel, tensors, grid, args, kwargs) if machine.recorder.active else 0
        work = Work(name, "triton", flops, sum(distinct_bytes(tensor) for tensor in tensors))
        if flops:
            machine.count_flops(flops)
        # The interpreter takes no descriptors of mock memory, and would miscompute bfloat16.
        interpretable = not has_descriptor(args, kwargs) and all(t.dtype != torch.bfloat16 for t in tensors)
        if interpretable and all(access.exact for access in accesses) and not machine.capturing(stream):
            machine.streams.execute(machine.streams.clocks[stream])
            options = {key: map_tensors(host_view, value) for key, value in kwargs.items()}
            with contextlib.suppress(Exception):  # the interpreter lacks libdevice and inline assembly
                _interpreted(kernel).run(*map_tensors(host_view, args), grid=grid, warmup=False, **options)
                machine.enqueue(name, stream, accesses, work)
                machine.computed += 1
                return compiled
        instead = "skipped, so its results are placeholders and its time is guessed"
        machine.substitute(f"Triton kernel {name}", instead)
        skip_kernel(machine, name, accesses, work)
        for access in accesses:  # It may also have updated its inputs in place.
            if access.block is not None:
                access.block.invented = True
    return compiled


def skip_kernel(machine: Machine, name: str, accesses: Sequence[Access], work: Work) -> None:
    """Queue a kernel that computes nothing, and fills its uninitialized outputs with placeholder values. The
    caller must hold the machine's lock."""
    stream = machine.backend.current_stream(-1)
    outputs = [(each.tensor, each.block) for each in accesses if each.writes and each.block is not None]
    new = [host_view(tensor) for tensor, block in outputs if block.has_values and not block.written]
    machine.skip(name)
    machine.enqueue(name, stream, accesses, work)
    mark_invented(accesses)
    for tensor in new:
        machine.submit(stream, partial(placeholders.fill, tensor))
