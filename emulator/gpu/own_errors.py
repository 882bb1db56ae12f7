"""Tells the mock's own failures from the errors that a real GPU would raise too."""

import dis
from pathlib import Path
from types import TracebackType

import torch

from .machine import Machine, Unsupported

_EMULATOR = Path(__file__).parents[1]
# Other files also call the program, or parts of torch that check its arguments.
_CALL_ONLY_OURS = ("kernel", "machine", "allocator", "workloads", "steps", "copies", "recording", "backend")
_NEVER_FROM_CUDA = (AttributeError, KeyError, NameError, ArithmeticError, AssertionError)


def own_error(machine: Machine, error: BaseException | None) -> str:
    """Describe ``error`` or its cause if the mock has failed or lacks a feature. Otherwise return ""."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        if isinstance(error, Unsupported):
            return str(error)
        if _lacks_attribute(error) or _is_accident(error):
            return f"{type(error).__name__}: {error}"
        in_callback = machine.backend.last_error  # Only its text crosses the C++ part.
        if in_callback is not None and in_callback is not error and str(in_callback) in str(error):
            error = in_callback
        elif isinstance(error, SystemExit):
            error = error.__context__
        else:
            error = error.__cause__ or getattr(error, "inner_exception", None)  # as Dynamo wraps errors
    return ""


def _lacks_attribute(error: BaseException) -> bool:
    """Return whether torch has missed one of the bindings of its CUDA build."""
    if not isinstance(error, AttributeError) or error.obj is not torch._C:
        return False
    return any(library in (error.name or "").lower() for library in ("cuda", "cudnn", "nccl"))


def _is_accident(error: BaseException) -> bool:
    """Return whether the mock's code has run into ``error``, and not raised it to imitate CUDA."""
    own: TracebackType | None = None
    entry = error.__traceback__
    while entry is not None:
        if Path(entry.tb_frame.f_code.co_filename).is_relative_to(_EMULATOR):
            own = entry
        entry = entry.tb_next
    if own is None or not isinstance(error, Exception):
        return False
    code = own.tb_frame.f_code
    if own.tb_next is not None:
        return isinstance(error, _NEVER_FROM_CUDA) and Path(code.co_filename).stem in _CALL_ONLY_OURS
    on_purpose = dis.opname[code.co_code[own.tb_lasti]] == "RAISE_VARARGS"
    # torch's native methods have no frame of their own, and refuse bad arguments with RuntimeError.
    return isinstance(error, _NEVER_FROM_CUDA) or not (on_purpose or isinstance(error, RuntimeError))
