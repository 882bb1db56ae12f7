"""Makes a model and an optimizer of Megatron-Core train as a replica of a job (docs/frameworks.md).

    job = MegatronJob(model, optimizer, loader, num_microbatches=4)
    for step in job.steps(until=1000):
        job.forward_backward(step, forward_step, seq_length=4096)

Megatron runs its own schedule and reduces gradients within the replica. Replicas then sum the gradients of
the master weights, of which each rank of the distributed optimizer has only its own shard.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch.distributed as dist
from torch import nn

from ftruntime.train import Job, Step, Update, job_size

from .adapters.megatron_checks import check_names, check_setup
from .adapters.options import with_options
from .adapters.versions import needs

with needs("megatron-core"):
    from megatron.core import parallel_state

    from .adapters._megatron_overlap import EarlyShards
    from .adapters.megatron_schedule import Schedule, update_expert_bias

__all__ = ["MegatronJob"]


class MegatronJob(Job):
    """Trains a Megatron-Core model as one rank of one replica. Raises ConfigError.

    model:             This rank's model in Megatron's ``DistributedDataParallel``, or a list of its chunks.
    optimizer:         The result of ``get_megatron_optimizer``. Its ``clip_grad`` applies to all replicas.
    data:              A loader of microbatches over the whole dataset (docs/data.md).
    num_microbatches:  The microbatches of a data-parallel rank in a step.
    scheduler:         An ``OptimizerParamScheduler``, which counts the samples of all replicas.
    options:           More arguments of ``Job``.
    """

    @needs("megatron-core")
    def __init__(
        self,
        model: nn.Module | Sequence[nn.Module],
        optimizer: Any,
        data: Any,
        *,
        num_microbatches: int = 1,
        scheduler: Any = None,
        **options: Any,
    ) -> None:
        self._chunks: list[Any] = [model] if isinstance(model, nn.Module) else list(model)
        check_setup(self._chunks, optimizer)
        check_names(self._chunks, optimizer)
        self._optimizer = optimizer
        self._parts = [one for one in optimizer.chained_optimizers if not one.is_stub_optimizer]
        self._shards = {
            f"optimizer{part}.shard{index}": shard
            for part, one in enumerate(self._parts)
            for index, shard in enumerate(one.get_parameters())
        }
        self._early = EarlyShards(self._chunks, self._parts, self._shards)
        self.submit_order = self._early.order
        stage = parallel_state.get_pipeline_model_parallel_rank()
        chunks = nn.ModuleDict({f"stage{stage}_{index}": chunk for index, chunk in enumerate(self._chunks)})
        for module in chunks.modules():  # a router would change the type of its bias in the first step
            getattr(module, "_maintain_float32_expert_bias", lambda: None)()
        own = {
            "apply": self._apply,
            "refresh": self._refresh,
            "duplicates": self._duplicates(),
            "data_rank": parallel_state.get_data_parallel_rank(),
            "model": chunks,
            "buffers": {"*local_tokens_per_expert": "sum"},
            "accumulation": num_microbatches,
            "max_norm": self._parts[0].config.clip_grad,
        }
        if len(self._chunks) > 1:  # an interleaved schedule cannot take fewer microbatches than stages
            own["config"] = {"stragglers": "name"}
        if scheduler is not None:
            # job_size counts each rank as one with samples of its own, but those of a model share them.
            sharing = dist.get_world_size() // parallel_state.get_data_parallel_world_size()
            own["scheduler"] = _BySamples(scheduler, job_size(data, num_microbatches).global_batch // sharing)
        super().__init__(
            self._shards, [one.optimizer for one in self._parts], data, **with_options(own, options)
        )

    def _duplicates(self) -> list[str]:
        """Return the names of this rank's shards that must not count in the gradient norm. These are the
        shards that Megatron leaves out of its own norm, and those that another data-parallel rank counts."""
        self._optimizer.prepare_grads()
        counted = set()
        for one in self._parts:
            select = getattr(one, "get_grads_for_grad_norm", None) or one.get_main_grads_for_grad_norm
            if 0 in dist.get_process_group_ranks(one.get_grad_stats_parallel_group()):
                counted |= set(map(id, select()))
        names = [name for name, shard in self._shards.items() if id(shard.grad) not in counted]
        self._optimizer.zero_grad()
        return names

    @needs("megatron-core")
    def forward_backward(
        self, step: Step, forward_step_func: Callable[..., Any], **options: Any
    ) -> list[Any]:
        """Run Megatron's schedule on the microbatches of ``step``, and submit the gradients.

        ``options``, such as ``seq_length``, go to the schedule. Returns what the schedule returns.
        """
        self._optimizer.zero_grad()
        schedule = Schedule(self._chunks, forward_step_func, self.batch_size)
        samples = len(step) * self.batch_size * parallel_state.get_data_parallel_world_size()
        with self._early.submitting(step, samples) as submitted:
            results = schedule.run(step, options)
        step.record(schedule.loss_sum, weight=schedule.weight)
        weight = schedule.weight.clone()
        dist.all_reduce(weight)  # Megatron has divided the gradients by this
        self._optimizer.prepare_grads()
        rest = {name: shard.grad for name, shard in self._shards.items() if name not in submitted}
        step.submit(rest, scale=weight)
        self._early.note_memory()
        return results

    def after_loop(self) -> None:
        """Gather the updated parameters after the last step, so that the model is up to date."""
        self._gather_parameters()

    def pause(self) -> AbstractContextManager[None]:  # type: ignore[override]
        """Gather the updated parameters into the model, and return the context manager of ``Job.pause``."""
        self._gather_parameters()
        return super().pause()

    def _apply(self, update: Update) -> None:
        self._optimizer.step_with_ready_grads()
        for chunk in self._chunks:
            for group in (*chunk.bucket_groups, *chunk.expert_parallel_bucket_groups):
                group.param_gather_dispatched = False  # or only a backward pass would reset it (!)
        update_expert_bias(self._chunks)

    def _refresh(self) -> None:
        """Rebuild the model's parameters from the master weights."""
        for one in self._parts:
            getattr(one, "_copy_main_params_to_model_params", lambda: None)()
        self._gather_parameters()

    def _gather_parameters(self) -> None:
        for chunk in self._chunks:
            if chunk.ddp_config.use_distributed_optimizer:
                chunk.start_param_sync(force_sync=True)


class _BySamples:
    """Wraps Megatron's scheduler, which counts samples, so that ``step()`` advances it by a global batch."""

    def __init__(self, scheduler: Any, global_batch: int) -> None:
        self._scheduler = scheduler
        self._global_batch = global_batch

    def step(self) -> None:
        self._scheduler.step(increment=self._global_batch)

    def state_dict(self) -> dict[str, int]:
        return {"samples": self._scheduler.num_steps}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._scheduler.step(increment=state["samples"] - self._scheduler.num_steps)
