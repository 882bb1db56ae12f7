"""Reduces what one rank computes in a warm-up to a few numbers, without summing over the ranks.

A collective spreads one GPU's error to other ranks. So there is a fingerprint for each of ``STAGES``, and
the first stage that differs shows where the error began.
"""

import inspect
from collections.abc import Generator
from typing import Any, Final

import torch
from torch import Tensor

from ftruntime.driver import Work
from ftruntime.protocol.proof import Result, packed_sketch
from ftruntime.train._torch_patches import before_backward
from ftruntime.train.loop.body import Body
from ftruntime.train.loop.loss_graphs import has_coarse_nodes
from ftruntime.train.loop.sketch import STRIDE, folded, strided_sums
from ftruntime.train.model.bucket_groups import floats_of
from ftruntime.train.runs.script_program import parts_of
from ftruntime.train.state.optimizers import is_torch_optimizer
from ftruntime.train.state.trainee import TorchTrainee
from ftruntime.train.torch_internals import has_compiled

STAGES: Final = ("a matmul and an optimizer step", "the local gradients", "the reduced gradients")
SIDE: Final = 256  # of the first stage's matrices


def fingerprinted(work: Work, body: Body, trainee: TorchTrainee) -> Generator[Work, None, list[Result]]:
    """Yield the warm-up ``work``, and return a fingerprint for each stage. All ranks must run it."""
    parts = parts_of(trainee)
    part_of = {name: part for part, names in enumerate(parts) for name in names}
    names: dict[Any, str] = trainee.content.param_names
    local, reduced = torch.zeros(2, len(parts), STRIDE, dtype=torch.float32, device=trainee.device)
    is_coarse: list[bool] = []

    def add_local(param: Tensor, gradient: Tensor, factor: Tensor | float) -> None:
        if (name := names.get(param)) in part_of:  # a parameter that the script has thawed is reported later
            local[part_of[name]] += strided_sums(gradient.detach().reshape(-1)) * factor

    body.gradients.watch_local(add_local)
    with before_backward(lambda root: is_coarse.append(has_coarse_nodes(root))):
        yield work
    body.gradients.watch_local(None)

    for bucket in range(body.gradients.buckets):
        group = body.groups[bucket % len(body.groups)]
        flat = floats_of(trainee.place.tensor(work.grads[bucket]), group)
        scale = (work.scales or {}).get(bucket, 1.0)
        for param, start, numel in group.pieces:
            reduced[part_of[names[param]]] += strided_sums(flat[start : start + numel]) * scale

    on_gpu = not trainee.place.on_cpu
    return [
        Result(
            step=work.step,
            lineage=work.base,
            ranges=work.ranges,
            whole=True,
            loss=None,
            sketch=packed_sketch(sums.tolist()) if sums.isfinite().all() else (),
            coarse=on_gpu or any(is_coarse) or not is_coarse,
            tuned=on_gpu or has_compiled(),
        )
        for sums in map(folded, (_scratch_update(trainee), local, reduced))
    ]


@torch.no_grad()
def _scratch_update(trainee: TorchTrainee) -> Tensor:
    """Return sums of a fixed matmul, and of the step that each of torch's optimizers takes with it as a
    gradient. The model stays as it is, and no hook runs, because what a hook logs or saves cannot be undone.
    The matmul's sums are NaN if it differs from the CPU's.
    """
    exact = torch.arange(SIDE * SIDE, dtype=torch.float64, device="cpu").sin().abs().view(SIDE, -1)
    matrix = exact.to(trainee.device, torch.float32)
    gradient = (matrix @ matrix).float() / SIDE
    is_right = torch.allclose(gradient.cpu().double(), exact @ exact / SIDE, rtol=0.05)  # allows bfloat16
    results = [gradient if is_right else gradient * torch.nan]
    for optimizer in filter(is_torch_optimizer, trainee.optimizers.all):
        weights = torch.zeros_like(gradient)
        weights.grad = gradient + torch.eye(SIDE, device=trainee.device)  # Muon magnifies rounding otherwise
        group = optimizer.param_groups[0] | {"params": [weights], "lr": 0.1}
        group.pop("param_names", None)
        kind: Any = type(optimizer)
        inspect.unwrap(kind.step)(kind([group]))  # unwrapped, it calls no global hooks
        results.append(weights)
    return torch.stack([strided_sums(result.view(-1)) for result in results])
