"""Gives this process mock GPUs."""

import os
from functools import partialmethod
from typing import Any

import torch

from ftruntime.protocol.errors import ConfigError

from . import attention, operators
from .compilers import patch_compilers
from .cuda_module import patch_cuda, replace
from .distributed import patch_distributed
from .flash_kernels import provide_flash_kernels
from .foreign_operators import adopt_foreign_operators
from .graphs import patch_graphs
from .legacy_types import patch_legacy_types
from .machine import Machine, PlainTorch
from .management import load_nvml
from .models import COMPUTE_BYTES, EXPERT_SKEW, VISIBLE_DEVICES, parse_gpus
from .steps import watch_optimizers

_installed: list[tuple[Machine, torch.library.Library | None]] = []


def install(
    gpus: str = "h100",
    *,
    memory_bytes: int | None = None,
    compute_bytes: int = COMPUTE_BYTES,
    order_seed: int | None = None,
    eager: bool = False,
    expert_skew: float = EXPERT_SKEW,
) -> Machine:
    """Make ``cuda`` a mock device for the rest of this process. Call it before the first backward pass.

    gpus:           model and count, as ``h100:8``
    memory_bytes:   for the tensors of each GPU, in place of what the model has beside CUDA's context
    compute_bytes:  larger floating-point allocations have no values, and operations on them are skipped
    order_seed:     delay work and interleave streams in an order drawn from this seed
    eager:          ignore ``torch.compile``, so that compiled code has eager mode's memory
    expert_skew:    the busiest eighth of a router's experts gets this multiple of its even share
    Raises ConfigError, and BuildError if the C++ part cannot be compiled.
    """
    model, count = parse_gpus(gpus)
    if _installed or torch.cuda._initialized:
        raise ConfigError("this process has CUDA devices already: install mock GPUs once, before any is used")
    os.environ.pop(VISIBLE_DEVICES, None)  # it names this machine's own GPUs
    model = model._replace(memory_bytes=memory_bytes or model.memory_bytes)
    machine = Machine(model, count, compute_bytes, order_seed)
    machine.has_context = not memory_bytes
    machine.expert_skew = expert_skew
    _installed.append((machine, operators.register(machine)))
    for patch in (patch_cuda, patch_graphs, patch_distributed, provide_flash_kernels, watch_optimizers):
        patch(machine)
    adopt_foreign_operators(machine)
    patch_compilers(machine, eager)
    load_nvml(model, count, machine.used_bytes)
    patch_legacy_types()
    # The fast path runs a frozen transformer layer as one operator, which would hide its work and memory.
    torch.backends.mha.set_fastpath_enabled(False)
    replace(torch._C, _can_use_flash_attention=attention.can_use_flash)
    replace(torch.UntypedStorage, clone=_clone_storage)
    random_fills = {name: partialmethod(_initialize, machine, name) for name in ("uniform_", "normal_")}
    replace(torch.nn.Parameter, **random_fills)
    return machine


def install_process_groups(gpus: str, compute_bytes: int) -> Machine:
    """Install no GPU, but the process groups in which some ranks have no process. It needs no compiler."""
    machine = Machine(parse_gpus(gpus)[0], 0, compute_bytes, None)
    _installed.append((machine, None))
    patch_distributed(machine)
    return machine


def installed() -> Machine | None:
    """Return the mock GPUs of this process, or None if it has none."""
    return _installed[0][0] if _installed else None


def _clone_storage(storage: Any) -> Any:
    """Clone ``storage`` through a new tensor, so that a large all-zero storage takes no host memory."""
    with PlainTorch():
        target: Any = torch.empty(storage.nbytes(), dtype=torch.uint8, device=storage.device)
        return target.untyped_storage().copy_(storage)


def _initialize(parameter: torch.Tensor, machine: Machine, name: str, *args: Any, **kwargs: Any) -> Any:
    """Initialize a parameter with the random method ``name``, but fill a large CPU parameter with zeros. A
    mock GPU would discard its values anyway, and zeros take neither memory nor time."""
    if not parameter.is_cpu or 2 * parameter.numel() <= machine.compute_bytes:
        return getattr(torch.Tensor, name)(parameter, *args, **kwargs)
    machine.skipped += 1
    parameter.detach().zero_()
    return parameter
