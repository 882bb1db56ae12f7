"""Registers a CUDA kernel for each operator of torch. A CUDA build's own kernels are replaced."""

import sys
import warnings
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor

from . import attention
from .calls import operator_named
from .copies import copy
from .cuda_module import refused
from .kernel import Kernel
from .machine import Machine, PlainTorch, stream_key
from .origins import Caller
from .places import program_place
from .steps import Embedding

IN_BACKEND = {"empty.memory_format", "empty_strided", "resize_", "set_.source_Storage_storage_offset"}
VIEWS = set(
    "as_strided view _reshape_alias unfold view_as_real view_as_complex is_set_to set_.source_Storage "
    "set_.source_Tensor".split()
)
# Compositions on the CPU whose parts would choose a CUDA library, read memory, or keep more of it.
FUSED = set("convolution convolution_backward _grouped_mm _fused_rms_norm native_group_norm".split())
COMPOSITE = ("CompositeExplicitAutograd", "CompositeImplicitAutograd")
CPU = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)


def register(machine: Machine) -> torch.library.Library:
    """Register a mock CUDA kernel for each operator. The kernels stay registered only while the caller keeps
    a reference to the returned library."""
    library = torch.library.Library("aten", "IMPL")
    own: dict[str, Callable[..., Any]] = {
        "copy_": partial(copy, machine),
        "embedding": Embedding(machine),
        "record_stream": partial(_record_stream, machine),
        "_use_cudnn_ctc_loss": lambda *args: False,
        "_use_cudnn_ctc_loss.Tensor": lambda *args: False,
        "_use_miopen_ctc_loss": lambda *args: False,
        "_use_miopen_ctc_loss.Tensor": lambda *args: False,
        "set_": lambda tensor: tensor.set_(tensor.new_empty(0)),
        "scaled_dot_product_attention": attention.scaled_dot_product,
    }
    with warnings.catch_warnings(action="ignore"):
        for qualified in torch._C._dispatch_get_all_op_names():
            namespace, _, name = qualified.partition("::")
            if namespace != "aten" or name in IN_BACKEND:
                continue
            has = partial(torch._C._dispatch_has_kernel_for_dispatch_key, qualified)
            # A composite operator calls other operators, and so needs no kernel of its own.
            composite = name not in FUSED and not has("CPU") and any(map(has, COMPOSITE))
            if name in own:
                library.impl(name, own[name], "CUDA", allow_override=True)
            elif name.startswith("_foreach_") and composite:
                library.impl(name, partial(_for_each, machine, name), "CUDA", allow_override=True)
            elif name in VIEWS or (composite and has("CUDA")):
                machine.backend.use_cpu_kernel(name)  # It reads no values, or only through other operators.
            elif not composite and (has("CPU") or not has("CompositeExplicitAutogradNonFunctional")):
                library.impl(name, _lazy_kernel(machine, name), "CUDA", allow_override=True)
        library.impl("scaled_dot_product_attention", attention.scaled_dot_product, "AutogradCUDA")
        for name in ("empty.memory_format", "_sparse_coo_tensor_with_dims_and_tensors"):
            library.impl(name, refused("a sparse tensor"), "SparseCUDA", allow_override=True)
        # Autograd would abort the process at the first use of such a tensor.
        strided = refused("a strided nested tensor, which jagged attention needs unless it is in 16 bits,")
        library.impl("_nested_tensor_from_tensor_list", strided, "CUDA", allow_override=True)
    return library


def _for_each(machine: Machine, name: str, /, *args: Any, **kwargs: Any) -> Any:
    """Run a foreach operator tensor by tensor, as the CPU does, but time it as CUDA's single kernel."""
    with machine.lock, PlainTorch(), machine.recorder.as_one_kernel(name):
        outer, machine.caller = machine.caller, machine.caller or Caller(sys._getframe(), program_place())
        try:
            return operator_named("aten", name).redispatch(CPU, *args, **kwargs)
        finally:
            machine.caller = outer


def _lazy_kernel(machine: Machine, name: str) -> Callable[..., Any]:
    kernel = cache(lambda: Kernel(machine, operator_named("aten", name)))
    return lambda *args, **kwargs: kernel().run(args, kwargs)


def _record_stream(machine: Machine, tensor: Tensor, stream: torch.Stream) -> None:
    machine.record_stream(tensor.untyped_storage().data_ptr(), stream_key(stream))
