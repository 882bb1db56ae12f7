"""Labels each GPU allocation with its purpose, so that the summary can break down peak memory."""

import os
import sys
from functools import cache, lru_cache
from types import FrameType

import msgspec
import torch
from torch._C import _current_graph_task_id

from .models import MIB
from .places import program_place

SMALL = "tensors below 1 MiB"
_TORCH = os.path.dirname(torch.__file__) + os.sep
_LIBRARIES = {
    "distributed/fsdp/": "FSDP's buffers",
    "nn/parallel/distributed.py": "DDP's buffers",
    "optim/": "temporaries of the optimizer",
}
# These tell the frame of a module's call without ``f_code``, which calls every audit hook.
_MODULE_GLOBALS = vars(torch.nn.modules.module)
_CALL_LINES = {line for *_, line in torch.nn.Module._wrapped_call_impl.__code__.co_lines()}


class Caller(msgspec.Struct, gc=False):
    """The code that has called an operator. The kernels and allocations of that call share what is found out.

    frame:  the mock's outermost frame, outside of which searches of the stack begin
    place:  the program's line
    """

    frame: FrameType
    place: str
    purpose: str = ""


def origin(size: int, caller: Caller | None) -> str:
    """Return a label that says what the running code allocates ``size`` bytes for.

    It names the innermost caller that is either a ``torch.nn.Module`` of the program, or a part of torch that
    keeps buffers. Parameters, gradients and the optimizer's state are labelled when an optimizer steps.
    """
    if size < MIB:
        return SMALL
    if caller is None:
        return _owner(sys._getframe(1)) or f"tensors from {program_place()}"
    caller.purpose = caller.purpose or _owner(caller.frame.f_back) or f"tensors from {caller.place}"
    return caller.purpose


def _owner(frame: FrameType | None) -> str:
    built_in = ""
    while frame is not None:
        if (names := frame.f_globals) is not _MODULE_GLOBALS:
            if library := _library(names.get("__file__")):
                return built_in or library
        elif frame.f_lineno in _CALL_LINES:
            kind: type = type(_unwrapped(frame.f_locals["self"]))
            label, is_built_in = _activations(kind)
            if not is_built_in:
                return label
            built_in = built_in or label
        frame = frame.f_back
    return built_in or ("temporaries of the backward pass" if in_backward() else "")


@lru_cache(1024)
def _activations(kind: type) -> tuple[str, bool]:
    """Return the label for the activations of a class of modules, and whether it is one of torch's own."""
    is_built_in = kind.__module__.startswith("torch.") and not kind.__name__.startswith("FSDP")
    return f"activations of {kind.__name__.removeprefix('FSDP')}", is_built_in


def _unwrapped(module: torch.nn.Module) -> torch.nn.Module:
    """Return the module inside the wrappers of ``torch.compile`` and of activation checkpointing."""
    inner = module._modules.get("_orig_mod", module._modules.get("_checkpoint_wrapped_module"))
    return module if inner is None else _unwrapped(inner)


def in_backward() -> bool:
    return _current_graph_task_id() != -1


@cache
def _library(file: object) -> str:
    path = str(file).removeprefix(_TORCH)
    return next((name for folder, name in _LIBRARIES.items() if path.startswith(folder)), "")
