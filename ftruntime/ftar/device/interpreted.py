"""A thread-safe way to run kernels on CPU tensors with TRITON_INTERPRET=1.

Triton's interpreted launch patches the language's functions and restores them at the end, so of two
overlapping launches the first to end breaks the other. It also writes every tensor back at the end. Here the
patch is permanent, the kernel gets the tensors directly, and each thread runs one thread block. This depends
only on internals of the pinned version of Triton.
"""

import inspect
import threading
from typing import Any

from triton.language import standard
from triton.runtime import interpreter

_lock = threading.Lock()
_ready: set[Any] = set()


def run(kernel: Any, *arguments: Any, **constants: Any) -> None:
    """Run one thread block of ``kernel`` on the calling thread, and return when it has ended."""
    function = _function(kernel)
    given = inspect.getcallargs(function, *arguments, **constants)
    converted = {
        name: value if name in constants else interpreter._implicit_cvt(value)
        for name, value in given.items()
    }
    function(**converted)


def _function(kernel: Any) -> Any:
    """Return the kernel as a Python function. Raises TypeError if the kernel is not interpreted."""
    if not isinstance(kernel, interpreter.InterpretedFunction):
        raise TypeError("kernels are compiled: set TRITON_INTERPRET=1 before they are imported")
    with _lock:
        function = kernel.rewrite()
        if function not in _ready:
            _rewrite_all(function.__globals__)
        if not _ready:
            interpreter._patch_lang(function)  # never undone
            interpreter.interpreter_builder.set_grid_dim(1, 1, 1)
            interpreter.interpreter_builder.set_grid_idx(0, 0, 0)
        _ready.add(function)
    return function


def _rewrite_all(names: dict[str, Any]) -> None:
    """Have Triton's interpreter convert all functions that a kernel may call, in advance. Converting one
    later would add names to its module while a call on another thread iterates over those names."""
    for value in [*names.values(), *vars(standard).values()]:
        if isinstance(value, interpreter.InterpretedFunction):
            value.rewrite()
