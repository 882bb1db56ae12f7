"""Llama 3 with fewer layers under Megatron-Core, as SimuMax's runs on B200s configure it.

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
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.transformer.module import Float16Module
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor, nn

VOCABULARY = 129_024  # Megatron pads it
LENGTH = 4096
SIZES = {"70b": (8192, 28672, 64, 8, 12), "405b": (16384, 53248, 128, 16, 4)}

parser = argparse.ArgumentParser()
parser.add_argument("size", choices=SIZES)
for name in ("tp", "pp", "microbatches"):
    parser.add_argument(name, type=int)
options = parser.parse_args()
width, inner, heads, groups, layers = SIZES[options.size]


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


def build() -> Any:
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
        tensor_model_parallel_size=options.tp,
        sequence_parallel=options.tp > 1,
        pipeline_model_parallel_size=options.pp,
        deallocate_pipeline_outputs=True,
        bf16=True,
        params_dtype=torch.bfloat16,
        pipeline_dtype=torch.bfloat16,
        finalize_model_grads_func=finalize_model_grads,
    )
    layer = get_gpt_layer_local_spec(normalization="RMSNorm")
    layer.submodules.input_layernorm = layer.submodules.pre_mlp_layernorm = Norm
    layer.submodules.self_attention.submodules.core_attention = Attention
    model = GPTModel(
        config,
        layer,
        VOCABULARY,
        LENGTH,
        pre_process=parallel_state.is_pipeline_first_stage(),
        post_process=parallel_state.is_pipeline_last_stage(),
        position_embedding_type="rope",
    ).cuda()
    model.compute_language_model_loss = lambda labels, logits: Loss.apply(logits)
    buffers = DistributedDataParallelConfig(grad_reduce_in_fp32=True, use_distributed_optimizer=True)
    return DistributedDataParallel(config, buffers, Float16Module(config, model))


def forward_step(batches: Iterator[Tensor] | None, model: Any) -> Any:
    tokens = torch.randint(VOCABULARY, (1, LENGTH)).pin_memory().cuda(non_blocking=True)
    return model(tokens, None, None, labels=tokens), lambda losses: (losses.mean(), {})


torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
parallel_state.initialize_model_parallel(options.tp, options.pp, create_gloo_process_groups=False)
tensor_parallel.model_parallel_cuda_manual_seed(0)
chunk = build()
settings = OptimizerConfig(lr=1e-4, bf16=True, params_dtype=torch.bfloat16, use_distributed_optimizer=True)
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
        micro_batch_size=1,
    )
    optimizer.step()
dist.destroy_process_group()
