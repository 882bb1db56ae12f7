"""torchtitan 0.3 with fault tolerance: run ``-m fthsdp.titan`` in place of ``-m torchtitan.train``.

torchtitan builds model, parallelism, optimizers and loader for one replica, and runs its own loop. The
runtime chooses the samples of each step, sums gradients over replicas and updates (docs/layouts.md).
"""

from __future__ import annotations

import math
import os
import sys
from datetime import timedelta
from typing import Any

import torch
from torchtitan.components.loss import IGNORE_INDEX
from torchtitan.config import ConfigManager
from torchtitan.observability import structured_logger
from torchtitan.tools.logging import init_logger
from torchtitan.trainer import Trainer as TitanTrainer

from ftruntime.protocol.errors import ConfigError
from ftruntime.train import Sharded, Trainer, Update
from ftruntime.train.loop.step import WeightedStep
from ftruntime.train.membership.process_group import init_replica_group


class FaultTolerantTrainer(TitanTrainer):  # type: ignore[misc]
    """``config`` is torchtitan's; ``options`` are more arguments of ``Trainer``. Raises ConfigError."""

    def __init__(self, config: Any, /, **options: Any) -> None:
        _check(config)
        super().__init__(config)
        self.checkpointer.load(step=config.checkpoint.load_step)
        if self.step:
            raise ConfigError(
                f"torchtitan's checkpoint of step {self.step} has no data positions for these replicas: load "
                "only its model, with --checkpoint.initial_load_path and a new --dump_folder"
            )
        defaults = {
            "data": Sharded(self._loader, config.training.local_batch_size),
            "accumulation": self._accumulation(),
            "batch": "constant",
            "scheduler": self.lr_schedulers,
            "max_norm": config.training.max_norm,
            "buffers": {"*tokens_per_expert*": "sum", "*rope.cache": "local"},
            "after_update": self.log_update,
            "save_every": config.checkpoint.interval if config.checkpoint.enable else 0,
            "mesh": self.parallel_dims._global_meshes["dataloading"],
        }
        self.job = Trainer(self.model_parts, self.optimizers, **(defaults | options))
        self._steps = self.job.steps(until=config.training.steps)
        # torchtitan's loop would save and validate before the update, and at every replica.
        self._validates, config.validator.enable = config.validator.enable, False
        self.checkpointer.close()
        self.checkpointer.enable = False

    def init_distributed(self) -> Any:
        torch.autograd.set_multithreading_enabled(False)  # as torchtitan does when it makes the group itself
        init_replica_group(self.device, timedelta(seconds=self.config.comm.init_timeout_seconds))
        return super().init_distributed()

    def _loader(self, shard: int, shards: int) -> Any:
        return self.config.dataloader.build(
            dp_rank=shard, dp_world_size=shards, tokenizer=self.tokenizer,
            seq_len=self.config.training.seq_len, local_batch_size=self.config.training.local_batch_size,
        )  # fmt: skip

    def _accumulation(self) -> int:
        """``global_batch_size`` is that of all replicas together."""
        size, replicas = self.config.training.global_batch_size, int(os.environ.get("FTHSDP_REPLICAS", "1"))
        passes: int = self.gradient_accumulation_steps
        if size > 0 and passes % replicas:
            raise ConfigError(
                f"--training.global_batch_size is {size}: make it a multiple of {size // passes * replicas}, "
                f"a local batch for each rank along 'batch' in {replicas} replicas"
            )
        return passes // replicas if size > 0 else 1

    def should_continue_training(self) -> bool:
        """Wait for the next attempt at a step. Updates and catch-up happen meanwhile."""
        self.attempt = next(self._steps, None)
        self.step: int = self.job.step if self.attempt is None else self.attempt.number
        return self.attempt is not None

    def train_step(self, data_iterator: object) -> None:
        """Gradients of the summed loss. The update divides by the tokens of all replicas."""
        step, one = self.attempt, torch.ones((), device=self.device)
        assert isinstance(step, WeightedStep)
        if self._validates and step.number and step.due(self.config.validator.freq):
            with self.job.pause():
                self.validator.validate(self.model_parts, step.number)
        batches, pipelined = self.batch_generator(step), self.parallel_dims.pp_enabled
        for _ in range(len(step)):
            inputs, labels = next(batches)
            tokens = (labels != IGNORE_INDEX).sum() / self.parallel_dims.cp  # weights add up along cp
            if pipelined:
                size = self.config.parallelism.pipeline_parallel_microbatch_size
                parts = zip(labels.split(size), *(v.split(size) for v in inputs.values()), strict=True)
                inputs = [dict(zip(inputs, values, strict=True)) for _, *values in parts]
                labels = list(labels.split(size))
            loss = self.forward_backward_step(input_dict=inputs, labels=labels, global_valid_tokens=one)
            step.record(0.0 if pipelined and not self.pp_has_last_stage else loss, weight=tokens)

    def log_update(self, update: Update) -> None:
        """Loss and norm over all replicas; throughput of this rank. A replica that catches up is silent."""
        metrics = self.metrics_processor
        if metrics.should_log(update.step) and metrics.data_loading_times:
            extra = {"lr": update.lr, "replicas": update.replicas}
            metrics.log(update.step, update.loss, math.nan, update.grad_norm, extra_metrics=extra)


def _check(config: Any) -> None:
    if not hasattr(torch.distributed, "set_timeout"):
        raise ConfigError(f"torchtitan 0.3 does not run on torch {torch.__version__}: install torch 2.14")
    if config._owner is not TitanTrainer:
        raise ConfigError(f"{config._owner.__name__} has its own training step: choose a language model")
    if not config.training.disable_cuda_graphs:
        raise ConfigError("a replayed CUDA graph skips gradient hooks: pass --training.disable_cuda_graphs")
    if config.training.enable_cpu_offload:
        raise ConfigError("--training.enable_cpu_offload is not supported: leave it out")


def main(arguments: list[str]) -> None:
    """Train with torchtitan's command line. Each replica has its own folder in ``--dump_folder``."""
    init_logger()
    config = ConfigManager().parse_args(arguments)
    config.dump_folder = os.path.join(config.dump_folder, f"replica-{os.environ.get('FTHSDP_REPLICA', '0')}")
    structured_logger.init_structured_logger(
        source="training", output_dir=config.dump_folder, enable=config.debug.enable_structured_logging
    )
    trainer = FaultTolerantTrainer(config)
    try:
        trainer.train()
    finally:
        trainer.close()
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except ConfigError as error:
        print(error, file=sys.stderr)
        sys.exit(2)
