"""Runs the operators of other libraries, such as torchvision's, by their meta and CPU kernels.

A library's Python kernels are kept, because they call torch or Triton, which are mocked. Its compiled kernels
would call the real CUDA runtime, so they are replaced, like torch's own kernels.
"""

import sys
import warnings
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import torch

from .calls import operator_named
from .cuda_module import replace
from .kernel import Kernel
from .machine import Machine

CALL_CUDA_FROM_PYTHON = ("bitsandbytes",)  # through ctypes
# At the sizes of training, their CUDA kernels do what their portable ones do: dequantize, multiply and copy.
COMPOSED = {"bitsandbytes::gemm_4bit", "fsdp::chunk_cat_mixed_dtype", "fsdp::_all_gather_copy_out_"}


class _ForeignOperators:
    """Replaces the CUDA kernels of libraries as these are imported. torch has no hook for a new kernel, so
    the dispatcher's list is read again whenever the number of loaded modules has changed."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._library = torch.library.Library("_", "IMPL")
        self._libraries = cache(partial(torch.library.Library, kind="IMPL"))
        self._kernel = cache(partial(Kernel, machine))
        self._files = torch.ops.loaded_libraries
        self._loaded = 0
        # What is registered by now is torch's own, unless a package of that name has been imported.
        self._seen = {one for one in _with_cuda_kernel() if one.split("::")[0] not in sys.modules} - COMPOSED
        # For operators that have no CUDA kernel at all, as in a library's build for the CPU.
        self._library.fallback(self.call, "CUDA")

    def call(self, op: Any, /, *args: Any, **kwargs: Any) -> Any:
        if op.name() in COMPOSED:
            return op._op_dk(torch._C.DispatchKey.CompositeExplicitAutograd, *args, **kwargs)
        instead = "ran by its meta or CPU kernel; its time is guessed, and its workspace is not counted"
        self._machine.substitute(f"operator {op.name()}", instead)
        return self._kernel(op).run(args, kwargs)

    def look(self) -> None:
        """Mock the CUDA kernels that third-party libraries have registered since the last call."""
        loaded = len(sys.modules) + len(self._files)
        if loaded == self._loaded:
            return
        self._loaded = loaded
        new = set(_with_cuda_kernel()) - self._seen
        self._seen |= new
        for qualified in sorted(new):
            namespace, _, name = qualified.partition("::")
            in_python = f"{namespace}/{name}/CUDA" in torch.library._impls
            if namespace != "aten" and (not in_python or namespace in CALL_CUDA_FROM_PYTHON):
                self._replace(namespace, name)

    def _replace(self, namespace: str, name: str) -> None:
        op = operator_named(namespace, name)
        with warnings.catch_warnings(action="ignore"):
            self._libraries(namespace).impl(name, partial(self.call, op), "CUDA", allow_override=True)


def _with_cuda_kernel() -> list[str]:
    return torch._C._dispatch_get_registrations_for_dispatch_key("CUDA")


def adopt_foreign_operators(machine: Machine) -> None:
    """Install hooks that mock the CUDA kernels of third-party libraries. They look for new kernels before
    each allocation, after a library is loaded, and when a non-ATen operator is first looked up."""
    foreign = _ForeignOperators(machine)
    find: Callable[..., Any] = torch._ops._OpNamespace.__getattr__
    load: Callable[..., Any] = torch._ops._Ops.load_library

    def look_and_find(namespace: Any, name: str) -> Any:
        if machine.user_pid and namespace.name != "aten":
            foreign.look()
        return find(namespace, name)

    def load_and_look(ops: Any, path: str) -> None:
        load(ops, path)
        foreign.look()

    machine.before_allocation = foreign.look
    replace(torch._ops._OpNamespace, __getattr__=look_and_find)
    replace(torch._ops._Ops, load_library=load_and_look)
