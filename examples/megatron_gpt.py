"""Trains a small GPT of Megatron-Core, with its distributed optimizer and float32 master weights.

    fthsdp run --mock-gpu h100:2 --replicas 2 -- examples/megatron_gpt.py --tp 2
    fthsdp launch --replicas 2 --ranks 8 -- examples/megatron_gpt.py --tp 2 --pp 2 --experts 4 --ep 2

Only ``main`` differs from a plain script of Megatron-Core.
"""

import argparse
import os

import torch
import torch.distributed as dist
from megatron.core import parallel_state
from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler
from megatron.core.tensor_parallel import model_parallel_cuda_manual_seed
from megatron.core.transformer.module import Float16Module
from megatron.core.transformer.moe import moe_utils
from megatron.core.transformer.transformer_config import TransformerConfig
from torch.utils.data import DataLoader

from fthsdp.megatron import MegatronJob

LENGTH = 8
VOCABULARY = 32
MICRO_BATCH = 2
vars(moe_utils).setdefault("te_general_gemm", None)  # 0.16 forgets that without Transformer Engine


def arguments(words=None):
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    for name, default in {"tp": 1, "pp": 1, "ep": 1, "chunks": 1, "microbatches": 2, "steps": 8}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--experts", type=int)
    parser.add_argument("--dropout", type=float, default=0.0)
    parser.add_argument("--float32", action="store_true", help="compute in float32, not in bfloat16")
    parser.add_argument("--per-token", action="store_true", help="weigh microbatches by their tokens")
    parser.add_argument("--overlap", action="store_true", help="overlap the collectives of the optimizer")
    parser.add_argument("--whole-optimizer", action="store_true", help="do not distribute the optimizer")
    return parser.parse_args(words)


def initialize(args):
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    if not dist.is_initialized():
        dist.init_process_group("nccl")
    parallel_state.destroy_model_parallel()
    virtual = args.chunks if args.chunks > 1 else None
    parallel_state.initialize_model_parallel(args.tp, args.pp, virtual, expert_model_parallel_size=args.ep)


def model_config(args):
    dtype = torch.float32 if args.float32 else torch.bfloat16
    experts = {
        "num_moe_experts": args.experts,
        "moe_ffn_hidden_size": 16,
        "expert_model_parallel_size": args.ep,
        "moe_token_dispatcher_type": "alltoall",
        "moe_aux_loss_coeff": 0.01,
        "moe_router_score_function": "sigmoid",
        "moe_router_enable_expert_bias": True,
    }
    return TransformerConfig(
        num_layers=args.pp * args.chunks,
        hidden_size=16,
        num_attention_heads=2,
        add_bias_linear=False,
        hidden_dropout=args.dropout,
        attention_dropout=args.dropout,
        tensor_model_parallel_size=args.tp,
        pipeline_model_parallel_size=args.pp,
        virtual_pipeline_model_parallel_size=args.chunks if args.chunks > 1 else None,
        overlap_p2p_comm=args.chunks > 1,
        batch_p2p_comm=args.chunks == 1,
        bf16=not args.float32,
        params_dtype=dtype,
        pipeline_dtype=dtype,
        calculate_per_token_loss=args.per_token,
        **(experts if args.experts else {}),
    )


def model_chunk(args, config, index):
    place = {"ignore_virtual": False, "vp_stage": index} if args.chunks > 1 else {}
    model = GPTModel(
        config,
        get_gpt_layer_local_spec(num_experts=args.experts),
        vocab_size=VOCABULARY,
        max_sequence_length=LENGTH,
        pre_process=parallel_state.is_pipeline_first_stage(**place),
        post_process=parallel_state.is_pipeline_last_stage(**place),
        share_embeddings_and_output_weights=True,
        vp_stage=place.get("vp_stage"),
    ).cuda()
    buffers = DistributedDataParallelConfig(
        grad_reduce_in_fp32=True,
        use_distributed_optimizer=not args.whole_optimizer,
        overlap_grad_reduce=args.overlap,
        overlap_param_gather=args.overlap and not args.whole_optimizer,
    )
    return DistributedDataParallel(config, buffers, Float16Module(config, model) if config.bf16 else model)


def build(args):
    """Return this rank's chunks of the model, the optimizer and its scheduler."""
    torch.manual_seed(0)
    model_parallel_cuda_manual_seed(100 * parallel_state.get_pipeline_model_parallel_rank())
    config = model_config(args)
    chunks = [model_chunk(args, config, index) for index in range(args.chunks)]
    if args.overlap:
        config.no_sync_func = [chunk.no_sync for chunk in chunks] if args.chunks > 1 else chunks[0].no_sync
    settings = OptimizerConfig(
        lr=0.01,
        min_lr=0.001,
        clip_grad=1.0,
        bf16=config.bf16,
        params_dtype=config.params_dtype,
        use_distributed_optimizer=not args.whole_optimizer,
    )
    optimizer = get_megatron_optimizer(settings, chunks)
    rates = {"init_lr": 0.002, "max_lr": 0.01, "min_lr": 0.001, "lr_decay_style": "cosine"}
    decay = {"start_wd": 0.01, "end_wd": 0.01, "wd_incr_steps": 1, "wd_incr_style": "constant"}
    scheduler = OptimizerParamScheduler(optimizer, lr_warmup_steps=16, lr_decay_steps=200, **rates, **decay)
    return chunks, optimizer, scheduler


def loader():
    """Return a loader of rows that count upwards, and of which only a part is trained."""
    rows = (torch.arange(VOCABULARY)[:, None] * 7 + torch.arange(LENGTH + 1)) % VOCABULARY
    samples = [
        {"row": row, "mask": torch.arange(LENGTH) >= at % 5} for at, row in enumerate(rows.repeat(8, 1))
    ]
    return DataLoader(samples, batch_size=MICRO_BATCH)


def forward_step(batches, model):
    batch = next(batches)
    row = batch["row"].cuda()
    mask = batch["mask"].cuda()

    def loss_func(losses):
        total = (losses.float() * mask).sum()
        return total, mask.sum().int(), {"loss": total.detach() / mask.sum()}

    positions = torch.arange(LENGTH, device="cuda").expand(len(row), -1)
    return model(row[:, :-1], positions, None, labels=row[:, 1:]), loss_func


def report(update):
    if update.is_main:
        print(f"step {update.step}: loss {update.loss:.4f}, {update.replicas} replicas", flush=True)


def main():
    args = arguments()
    initialize(args)
    chunks, optimizer, scheduler = build(args)
    options = {"num_microbatches": args.microbatches, "after_update": report, "save_every": 3}
    job = MegatronJob(chunks, optimizer, loader(), scheduler=scheduler, **options)
    for step in job.steps(until=args.steps):
        job.forward_backward(step, forward_step, seq_length=LENGTH)


if __name__ == "__main__":
    main()
