"""Replaces the GPU kernels of torchtitan by plain torch, and their products in bfloat16 by float32."""

from benchmarks.training.titan_shims import RELEASE  # isort: skip

from functools import partial
from importlib import import_module
from types import FunctionType, SimpleNamespace
from typing import Any

import torch
from attn_gym.linear import chunk_gdn, short_conv
from attn_gym.linear.kda import bound_gate, chunk_kda
from attn_gym.sparse.gather_attn import gather_attn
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


def _gather_attn(query: Any, local: Tensor | None, keys: Any, indices: Tensor, **options: Any) -> Any:
    """Add the forms without a local window, which only a later attn-gym has."""
    if local is not None:
        return gather_attn(query, local, keys, indices, **options)
    values = options.get("sparse_v", keys[0])
    if isinstance(query, tuple):
        query, keys = torch.cat(query, -1), torch.cat(keys, -1)
    rows = indices[0].long().clamp(min=0)
    if (starts := options.get("cu_seqlens")) is not None:  # the indices count within each document
        rows = rows + starts[torch.bucketize(torch.arange(len(rows)), starts, right=True) - 1, None]
    keys, values = (x[0, :, rows].repeat_interleave(query.size(1) // x.size(1), 0) for x in (keys, values))
    scores = torch.einsum("htd,htjd->htj", query[0], keys) * options["scale"]
    scores = scores.masked_fill(indices < 0, -1e30)
    output = torch.einsum("htj,htjd->htd", scores.softmax(-1) * (indices >= 0), values)[None]
    return (output, SimpleNamespace(lse=scores.logsumexp(-1)[None])) if "return_aux" in options else output


def _grouped_mm(rows: Tensor, weights: Tensor, offs: Tensor) -> Tensor:
    groups = rows.float().tensor_split(offs[:-1].tolist())
    return torch.cat(list(map(torch.mm, groups, weights.float().unbind()))).to(rows.dtype)


def _in_float32(function: Any) -> Any:
    library = SimpleNamespace(**vars(torch) | {"bfloat16": torch.float32})
    return FunctionType(function.__code__, function.__globals__ | {"torch": library})


short_conv.causal_conv1d = _causal_conv1d  # first, since importing the real one needs CUTLASS
if RELEASE != "0.4":
    import_module("torchtitan.models.common.attn_gym").gather_attn = _gather_attn

from torchtitan.distributed.flex_shard import dist_muon  # noqa: E402
from torchtitan.models.common.attention import attention, gdn, kda  # noqa: E402

torch._grouped_mm = _grouped_mm
dist_muon._zeropower_via_newtonschulz = _in_float32(dist_muon._zeropower_via_newtonschulz)
attention._varlen_attn = _varlen
gdn.l2norm = kda.l2norm = _l2norm
gdn.chunk_gdn = partial(_reference, chunk_gdn)
kda.chunk_kda = partial(_reference, chunk_kda)
kda.KDAKernel.prepare_inputs = _kda_inputs
