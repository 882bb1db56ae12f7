"""Rejects transformers versions, Trainer subclasses and arguments that cannot work with fthsdp."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from ftruntime.train import ConfigError, final_refusals, job_size
from ftruntime.train.membership.srun import adopt_ranks, needs_meeting

from .versions import check_method, needs

LEAVE_OUT = "leave it out"
KEEPS_SAMPLES = "means that samples are generated and kept between steps: use SFT or DPO"
# Arguments that must be false or absent, each with the reason and the remedy.
REFUSED = {
    "deepspeed": "keeps gradients and updates to itself: use FSDP2",
    "auto_find_batch_size": "would give replicas different batches: set per_device_train_batch_size",
    "enable_jit_checkpoint": f"is not needed, since a job saves when it gets SIGTERM: {LEAVE_OUT}",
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
# What the remedies of fthsdp's Trainer are called in a script for transformers. The first match counts.
REMEDIES = {
    "give the Trainer lr=function of the step, or scheduler=": "set lr_scheduler_type, or give a scheduler",
    "give the Trainer before_update=": "do that in a callback's on_pre_optimizer_step",
    "after_update=lambda update: ema.update_parameters(model)": "update it in a callback's on_step_end",
    "before_update=": "a callback's on_pre_optimizer_step",
    "after_update=": "a callback's on_step_end",
    "max_norm=": "max_grad_norm",
    "before the Trainer is made": "in on_train_begin",
    "in job.pause()": "in an evaluation or a save",
    "before the pause ends": "in on_evaluate or on_save",
    "give a plain DataLoader": "let the trainer keep get_train_dataloader of transformers.Trainer",
    "give the Trainer": "give fault_tolerant",
}


@needs("transformers")
def check_release(stock: Any) -> None:
    """Raise ConfigError unless the class ``stock`` has the methods that the adapter overrides and calls."""
    check = partial(check_method, "transformers")
    parts = ("get_train_dataloader", "set_initial_training_values", "_prepare_for_training", "_run_epoch")
    check(stock.train, uses=["_inner_training_loop"])
    check(
        stock._inner_training_loop,
        takes=["resume_from_checkpoint", "trial", "ignore_keys_for_eval"],
        uses=[*parts, "_evaluate", "should_training_stop", "_finalize_training"],
    )
    check(stock._prepare_for_training, uses=["prepare", "model_wrapped"])
    check(stock._run_epoch, uses=["get_batch_samples", "training_step", "_clip_grad_norm"])
    check(stock.get_batch_samples, takes=["epoch_iterator", "num_batches", "device"])
    check(stock.training_step, takes=["model", "inputs", "num_items_in_batch"], uses=["backward"])
    check(stock._evaluate, takes=["trial", "ignore_keys_for_eval"])
    check(stock._determine_best_metric, takes=["metrics", "trial"])
    check(
        stock._maybe_log_save_evaluate,
        takes=["tr_loss", "grad_norm", "model", "trial", "epoch", "ignore_keys_for_eval", "start_time"],
    )
    check(stock._save_checkpoint, uses=["stateful_callbacks"])
    check(stock._load_from_checkpoint, takes=["resume_from_checkpoint"])
    check(stock._load_optimizer_and_scheduler, takes=["checkpoint"])
    check(stock._finalize_training, uses=["_tr_loss"])


@final_refusals()
def check_class(given: Any, stock: type) -> None:
    """Raise ConfigError unless ``given`` subclasses ``stock`` without overriding its training loop."""
    if not (isinstance(given, type) and issubclass(given, stock)):
        raise ConfigError("give fault_tolerant the class of the trainer: fault_tolerant(Trainer)(model=...)")
    for name, remedy in NOT_CALLED.items():
        if getattr(given, name) is not getattr(stock, name):
            raise ConfigError(f"{given.__name__} overrides {name}, which a job replaces: {remedy}")


def not_the_jobs(checkpoint: str) -> ConfigError:
    return ConfigError(
        f"resume_from_checkpoint is {checkpoint}, which this job has not written: to begin with those "
        "weights, load them with from_pretrained, and give a new output_dir"
    )


@contextmanager
def in_words_of_callbacks() -> Iterator[None]:
    """Reword a ConfigError from this block, so that its remedy names transformers' own settings."""
    try:
        yield
    except ConfigError as error:
        for ours, theirs in REMEDIES.items():
            error.args = (str(error).replace(ours, theirs),)
        raise


@final_refusals()
@needs("transformers")
def check_trainer(trainer: Any, trial: object) -> None:
    """Raise ConfigError, naming the argument, for the first setting of ``trainer`` that a job cannot use."""
    if hasattr(trainer, "_buffered_inputs"):
        raise ConfigError(f"{type(trainer).__name__} {KEEPS_SAMPLES}")
    if trial is not None:
        raise ConfigError("hyperparameter_search runs several jobs: launch one for each trial")
    if problems := [*_of_arguments(trainer.args), *_of_parallelism(trainer)]:
        raise ConfigError(problems[0])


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
    if args.accelerator_config.split_batches and job_size().data_ranks > 1:
        yield "split_batches would make a microbatch global: divide per_device_train_batch_size instead"
    if args.n_gpu > 1:
        yield f"one process has {args.n_gpu} GPUs: give each its own, with fthsdp launch --ranks {args.n_gpu}"


def _of_parallelism(trainer: Any) -> Iterator[str]:
    accelerator = trainer.accelerator
    if trainer.is_deepspeed_enabled:
        yield f"deepspeed {REFUSED['deepspeed']}"
    if trainer.is_fsdp_enabled and not accelerator.is_fsdp2:
        yield 'fsdp_config has version 1, which hides the gradient shards: set {"version": 2}'
    if trainer.get_tp_size() * trainer.get_cp_size() * trainer.get_sp_size() > 1:
        yield "parallelism_config or tp_plan splits samples over ranks, which is untested: use FSDP2 alone"
    adopt_ranks()
    ranks = int(os.environ.get("WORLD_SIZE", "1"))
    if accelerator.num_processes != ranks:
        remedy = "have srun start torchrun" if needs_meeting() else "without GPUs, set use_cpu=True"
        yield f"accelerate sees 1 of the replica's {ranks} ranks: {remedy}"
