"""Lets DeepSpeed's default optimizer run on mock GPUs. DeepSpeed would compile its kernel with nvcc."""

import sys
from types import SimpleNamespace
from typing import Any

import torch

from ftruntime.system.after_import import when_imported

from ..gpu.cuda_module import replace
from ..gpu.machine import Machine

MODULE = "deepspeed.ops.adam.fused_adam"
ADAMW_MODE = 1
LATE_STEP = 1e9  # by then the correction of the bias has no effect


def adapt_deepspeed(machine: Machine) -> None:
    """Give ``FusedAdam`` torch's fused kernel, as soon as the program imports DeepSpeed."""

    def load() -> SimpleNamespace:
        machine.substitute("DeepSpeed's FusedAdam", "torch's fused Adam ran")
        return SimpleNamespace(multi_tensor_adam=multi_tensor_adam)

    def adapt() -> None:
        replace(sys.modules[MODULE], FusedAdamBuilder=lambda: SimpleNamespace(load=load))

    when_imported(MODULE, adapt)


def multi_tensor_adam(
    chunk_size: int, overflow: Any, tensors: list[list[torch.Tensor]], *options: Any
) -> None:
    """Take one step of Adam, with the arguments of DeepSpeed's kernel."""
    gradients, parameters, *moments = tensors
    lr, beta1, beta2, eps, step, mode, corrects_bias, decay = options
    count = parameters[0].new_full((), step if corrects_bias else LATE_STEP, dtype=torch.float32)
    steps = [count] * len(parameters)
    update: Any = torch._fused_adamw_ if mode == ADAMW_MODE else torch._fused_adam_
    settings = {"lr": lr, "beta1": beta1, "beta2": beta2, "weight_decay": decay, "eps": eps}
    update(parameters, gradients, *moments, [], steps, amsgrad=False, maximize=False, **settings)
