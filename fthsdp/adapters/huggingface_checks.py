"""Refuses the arguments of a transformers Trainer that cannot work in a fault-tolerant job."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

from ftruntime.protocol.errors import ConfigError

from .versions import require

LEAVE_OUT = "leave it out"
KEEPS_SAMPLES = "means that samples are generated and kept between steps: use SFT or DPO"
# Arguments that must be false or absent, each with the reason and the remedy.
REFUSED = {
    "fp16": "needs a loss scale, which would differ between replicas: use bf16",
    "deepspeed": "keeps gradients and updates to itself: use FSDP2",
    "auto_find_batch_size": "would give replicas different batches: set per_device_train_batch_size",
    "enable_jit_checkpoint": f"is not needed, since a job saves when it gets a notice: {LEAVE_OUT}",
    "num_generations": KEEPS_SAMPLES,
    "sync_ref_model": f"changes a model that a returning replica would not get: {LEAVE_OUT}",
}
# Methods of the stock loop that a subclass must not override, each with the remedy.
NOT_CALLED = {
    "_inner_training_loop": "override training_step instead",
    "_run_epoch": "override training_step instead",
    "_clip_grad_norm": "change the gradients in a callback's on_pre_optimizer_step",
}
AFTER_BEST = "load_best_model_at_end, whose model is not the job's: launch it by itself, with from_pretrained"


def check_trainer(trainer: Any, resume_from_checkpoint: object, trial: object) -> None:
    """Raise ConfigError, with the argument's name, for the first thing that cannot work."""
    if any(kind.__module__.startswith("trl.") for kind in type(trainer).__mro__):
        require("trl")
    if resume_from_checkpoint:
        raise ConfigError(
            "resume_from_checkpoint is set: leave it out, since a job continues by itself; to begin with "
            "those weights, load them with from_pretrained"
        )
    if hasattr(trainer, "_buffered_inputs"):
        raise ConfigError(f"{type(trainer).__name__} {KEEPS_SAMPLES}")
    if trial is not None:
        raise ConfigError("hyperparameter_search runs several jobs: launch one for each trial")
    for problem in (*_of_arguments(trainer.args), *_of_parallelism(trainer)):
        raise ConfigError(problem)


def _of_arguments(args: Any) -> Iterator[str]:
    for name, why in REFUSED.items():
        if getattr(args, name, None):
            yield f"{name} {why}"
    if args.lr_scheduler_type in ("reduce_lr_on_plateau", "greedy"):
        yield f"lr_scheduler_type {args.lr_scheduler_type.value} follows one replica: choose a fixed schedule"
    if "lomo" in args.optim or "layerwise" in args.optim:
        yield f"optim {args.optim.value} steps in the backward pass, before replicas sum: choose another"
    if args.train_sampling_strategy == "batch_rebalance":
        yield "train_sampling_strategy batch_rebalance deals to fixed ranks: use group_by_length"
    if args.include_num_input_tokens_seen != "no":
        yield f"include_num_input_tokens_seen would count one replica's tokens: {LEAVE_OUT}"
    if args.n_gpu > 1:
        yield f"one process has {args.n_gpu} GPUs: give each its own, with fthsdp launch --ranks {args.n_gpu}"


def _of_parallelism(trainer: Any) -> Iterator[str]:
    accelerator = trainer.accelerator
    if trainer.is_deepspeed_enabled:
        yield f"deepspeed {REFUSED['deepspeed']}"
    if accelerator.scaler is not None:
        yield f"fp16 {REFUSED['fp16']}"
    if trainer.is_fsdp_enabled and not accelerator.is_fsdp2:
        yield 'fsdp_config has version 1, which hides the gradient shards: set {"version": 2}'
    if trainer.get_tp_size() * trainer.get_cp_size() * trainer.get_sp_size() > 1:
        yield "parallelism_config or tp_plan splits samples over ranks, which is untested: use FSDP2 alone"
    if accelerator.num_processes != _ranks():
        yield f"accelerate sees 1 of the replica's {_ranks()} ranks: without GPUs, set use_cpu=True"


def _ranks() -> int:
    return int(os.environ.get("WORLD_SIZE", "1"))
