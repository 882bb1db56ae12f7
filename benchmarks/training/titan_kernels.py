"""Replaces the GPU kernels of torchtitan 0.4 by plain torch, and its products in bfloat16 by float32."""

import benchmarks.training.titan_shims  # isort: skip # noqa: F401

from functools import partial
from types import FunctionType, SimpleNamespace
from typing import Any

import torch
from attn_gym.linear import chunk_gdn, short_conv
from attn_gym.linear.kda import bound_gate, chunk_kda
from torch import Tensor
from torch.nn.functional import conv1d, normalize, pad, scaled_dot_product_attention, silu


def _l2norm(x: Tensor, **unused: object) -> Tensor:
    return normalize(x, dim=-1, eps=1e-3)


def _causal_conv1d(x: Tensor, weight: Tensor, cu_seqlens: Tensor | None, **unused: object) -> Tensor:
    documents = x.mT.tensor_split([] if cu_seqlens is None else cu_seqlens.tolist(), dim=-1)
    padded = (pad(one, (weight.size(1) - 1, 0)) for one in documents if one.numel())
    return silu(torch.cat([conv1d(one, weight[:, None], groups=len(weight)) for one in padded], -1)).mT


def _reference(kernel: Any, *arguments: Any, **options: Any) -> Any:
    return kernel(*arguments, **options | {"impl": "reference", "kernel_options": None})


def _kda_inputs(kernel: Any, q: Tensor, k: Tensor, gate: Tensor, beta: Tensor, *decay: Tensor) -> Any:
    gate = bound_gate(gate, *decay, lower_bound=kernel.lower_bound, impl="reference")
    return _l2norm(q), _l2norm(k), gate, beta.sigmoid()


def _varlen(q: Tensor, k: Tensor, v: Tensor, starts: Tensor, *unused: object, **options: Any) -> Tensor:
    assert options["window_size"] in ((-1, -1), (-1, 0))
    attend = partial(
        scaled_dot_product_attention, scale=options["scale"], is_causal=not options["window_size"][1]
    )
    documents = (x.float().transpose(0, 1).tensor_split(starts[1:-1].tolist(), 1) for x in (q, k, v))
    return torch.cat(list(map(attend, *documents)), 1).transpose(0, 1)


def _grouped_mm(rows: Tensor, weights: Tensor, offs: Tensor) -> Tensor:
    groups = rows.float().tensor_split(offs[:-1].tolist())
    return torch.cat(list(map(torch.mm, groups, weights.float().unbind()))).to(rows.dtype)


def _in_float32(function: Any) -> Any:
    library = SimpleNamespace(**vars(torch) | {"bfloat16": torch.float32})
    return FunctionType(function.__code__, function.__globals__ | {"torch": library})


short_conv.causal_conv1d = _causal_conv1d  # first, since importing the real one needs CUTLASS

from torchtitan.distributed.flex_shard import dist_muon  # noqa: E402
from torchtitan.models.common.attention import attention, gdn, kda  # noqa: E402

torch._grouped_mm = _grouped_mm
dist_muon._zeropower_via_newtonschulz = _in_float32(dist_muon._zeropower_via_newtonschulz)
attention._varlen_attn = _varlen
gdn.l2norm = kda.l2norm = _l2norm
gdn.chunk_gdn = partial(_reference, chunk_gdn)
kda.chunk_kda = partial(_reference, chunk_kda)
kda.KDAKernel.prepare_inputs = _kda_inputs
