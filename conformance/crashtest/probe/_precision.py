"""Finds out whether a job of float32 weights rounds to 16 bits or fewer somewhere in its step.

Such rounding magnifies the least difference between two runs, as that of another order of summation.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn


def is_narrow(value: Any) -> bool:
    """Return whether ``value`` is a tensor of numbers with 16 bits or fewer."""
    return isinstance(value, Tensor) and value.dtype != torch.bool and value.element_size() < 4


def reduces_narrow(module: nn.Module) -> bool:
    """Return whether FSDP or DDP is set to round the gradients of ``module`` before it sums them."""
    policy = vars(module).get("mixed_precision")  # of FSDP1 and DDP
    if get_state := getattr(type(module), "_get_fsdp_state", None):
        policy = getattr(get_state(module), "_mp_policy", None)
    dtype = getattr(policy, "reduce_dtype", None) or getattr(policy, "param_dtype", None)
    hooks = (getattr(hook, "__name__", "") for hook, _ in vars(module).get("_comm_hooks", ()))
    is_compressed = any(name.startswith(("bf16_compress", "fp16_compress")) for name in hooks)
    return is_compressed or dtype in (torch.bfloat16, torch.float16)


def updates_narrow(optimizer: Any) -> bool:
    """Return whether ``optimizer`` is torch's Muon, which computes its update in bfloat16."""
    return isinstance(optimizer, getattr(torch.optim, "Muon", ()))
