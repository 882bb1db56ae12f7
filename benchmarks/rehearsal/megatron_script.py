"""Megatron-Core with Llama 3 as SimuMax's runs on B200s shorten it, or with the GPT of its functional tests.

The model, the pipeline's schedule, the gradient buffers and the distributed optimizer are Megatron's own.
Transformer Engine cannot be installed without CUDA, so torch's operators stand for its fused kernels.
"""

import argparse
import os
from collections.abc import Iterator
from importlib import import_module
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from megatron.core import parallel_state, tensor_parallel
from megatron.core.distributed import (
    DistributedDataParallel,
    DistributedDataParallelConfig,
    finalize_model_grads,
)
from megatron.core.fusions.fused_softmax import FusedScaleMaskSoftmax
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.transformer.module import Float16Module
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor, nn

SIZES = {"70b": (8192, 28672, 64, 8, 12), "405b": (16384, 53248, 128, 16, 4)}

parser = argparse.ArgumentParser()
parser.add_argument("size", choices=[*SIZES, "gpt"])
for name in ("tp", "pp", "microbatches"):
    parser.add_argument(name, type=int)
options = parser.parse_args()
IS_LLAMA = options.size in SIZES
VOCABULARY, LENGTH, MICROBATCH = (
    (129_024, 4096, 1) if IS_LLAMA else (50_304, 1024, 4)
)  # Megatron pads the first
COMMON = {
    "tensor_model_parallel_size": options.tp,
    "sequence_parallel": options.tp > 1,
    "pipeline_model_parallel_size": options.pp,
    "deallocate_pipeline_outputs": True,
    "bf16": True,
    "params_dtype": torch.bfloat16,
    "pipeline_dtype": torch.bfloat16,
    "finalize_model_grads_func": finalize_model_grads,
}


class Attention(nn.Module):
    def __init__(self, **settings: Any) -> None:
        super().__init__()

    def forward(self, q: Tensor, k: Tensor, v: Tensor, *masks: Any, **settings: Any) -> Tensor:
        q, k, v = (part.permute(1, 2, 0, 3) for part in (q, k, v))
        out = F.scaled_dot_product_attention(q, k, v, is_causal=True, enable_gqa=True)
        return out.permute(2, 0, 1, 3).flatten(2)


class Norm(nn.RMSNorm):
    def __init__(self, config: Any, hidden_size: int, eps: float) -> None:
        super().__init__(hidden_size, eps, device="cuda")
        vars(self.weight)["sequence_parallel"] = config.sequence_parallel


class Loss(torch.autograd.Function):
    """Moves the bytes of the fused cross entropy, which turns the logits into their gradient in place."""

    @staticmethod
    def forward(ctx: Any, logits: Tensor) -> Tensor:
        largest = logits.amax(-1).float()
        dist.all_reduce(largest, group=parallel_state.get_tensor_model_parallel_group())
        ctx.save_for_backward(logits.detach().exp_())
        return largest

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Any:
        return ctx.saved_tensors[0].mul_(1 / LENGTH)


def rotate(x: Tensor, angles: Tensor, **settings: Any) -> Tensor:
    """Move the bytes of the fused rotary embedding: one pass in each direction."""
    return x * 1.0


def add_weight_gradient(x: Tensor, gradient: Tensor, total: Tensor) -> None:
    torch.addmm(total, gradient.t(), x, out_dtype=total.dtype, out=total)


def llama() -> Any:
    width, inner, heads, groups, layers = SIZES[options.size]
    linear = import_module("megatron.core.tensor_parallel.layers")
    vars(linear).update(
        _grad_accum_fusion_available=True,
        fused_weight_gradient_mlp_cuda=SimpleNamespace(wgrad_gemm_accum_fp32=add_weight_gradient),
    )
    vars(import_module("megatron.core.transformer.attention"))["apply_rotary_pos_emb"] = rotate
    vars(import_module("megatron.core.transformer.transformer_block"))["LayerNormImpl"] = Norm
    config = TransformerConfig(
        num_layers=layers,
        hidden_size=width,
        ffn_hidden_size=inner,
        num_attention_heads=heads,
        num_query_groups=groups,
        normalization="RMSNorm",
        gated_linear_unit=True,
        activation_func=F.silu,
        bias_activation_fusion=True,
        gradient_accumulation_fusion=True,
        add_bias_linear=False,
        hidden_dropout=0,
        attention_dropout=0,
        **COMMON,
    )
    layer = get_gpt_layer_local_spec(normalization="RMSNorm")
    layer.submodules.input_layernorm = layer.submodules.pre_mlp_layernorm = Norm
    layer.submodules.self_attention.submodules.core_attention = Attention
    model = stage(config, layer, position_embedding_type="rope")
    model.compute_language_model_loss = lambda labels, logits: Loss.apply(logits)
    return model


def gpt() -> Any:
    """Megatron's local layers. Only Apex's fused softmax is replaced, by one pass that keeps its result."""
    FusedScaleMaskSoftmax.forward = lambda self, scores, *masks: scores.softmax(-1)
    config = TransformerConfig(
        num_layers=12,
        hidden_size=512,
        num_attention_heads=8,
        bias_activation_fusion=True,
        bias_dropout_fusion=True,
        **COMMON,
    )
    return stage(config, get_gpt_layer_local_spec(), share_embeddings_and_output_weights=True)


def stage(config: Any, layer: Any, **settings: Any) -> Any:
    first, last = parallel_state.is_pipeline_first_stage(), parallel_state.is_pipeline_last_stage()
    return GPTModel(config, layer, VOCABULARY, LENGTH, first, last, **settings).cuda()


def forward_step(batches: Iterator[Tensor] | None, model: Any) -> Any:
    tokens = torch.randint(VOCABULARY, (MICROBATCH, LENGTH)).pin_memory().cuda(non_blocking=True)
    positions = None if IS_LLAMA else torch.arange(LENGTH, device="cuda").expand_as(tokens)
    return model(tokens, positions, None, labels=tokens), lambda losses: (losses.mean(), {})


torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
parallel_state.initialize_model_parallel(options.tp, options.pp, create_gloo_process_groups=False)
tensor_parallel.model_parallel_cuda_manual_seed(0)
model = llama() if IS_LLAMA else gpt()
buffers = DistributedDataParallelConfig(grad_reduce_in_fp32=True, use_distributed_optimizer=IS_LLAMA)
chunk = DistributedDataParallel(model.config, buffers, Float16Module(model.config, model))
settings = OptimizerConfig(
    lr=1e-4, bf16=True, params_dtype=torch.bfloat16, use_distributed_optimizer=IS_LLAMA
)
optimizer = get_megatron_optimizer(settings, [chunk], use_gloo_process_groups=False)
for group in optimizer.param_groups:
    group["fused"] = True
for _ in range(10):
    chunk.zero_grad_buffer()
    optimizer.zero_grad()
    get_forward_backward_func()(
        forward_step_func=forward_step,
        data_iterator=None,
        model=chunk,
        num_microbatches=options.microbatches,
        seq_length=LENGTH,
        micro_batch_size=MICROBATCH,
    )
    optimizer.step()
dist.destroy_process_group()
