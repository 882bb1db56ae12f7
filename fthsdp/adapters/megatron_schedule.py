"""Runs Megatron-Core's forward and backward schedule on the microbatches of one attempt at a step."""

from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final
from unittest.mock import patch

import torch
from megatron.core import parallel_state, tensor_parallel
from megatron.core.distributed.finalize_model_grads import (
    _update_router_expert_bias,
    finalize_model_grads,
    reset_model_temporary_tensors,
)
from megatron.core.pipeline_parallel import get_forward_backward_func

from ftruntime.train import Step

STAGE_SEEDS: Final = 1 << 24  # apart, since Megatron adds offsets for tensor and expert ranks


class Schedule:
    """Computes the replica's mean gradient for this rank's model ``chunks``, with the script's ``forward``.

    After ``run``, ``loss_sum`` and ``weight`` hold this rank's shares of the replica's loss and weight.
    """

    def __init__(self, chunks: list[Any], forward: Callable[..., Any], micro_batch_size: int) -> None:
        self._chunks = chunks
        self._config = chunks[0].config
        self._script_forward = forward
        self._micro_batch_size = micro_batch_size
        self._calls = Counter[Any]()
        self.loss_sum = torch.zeros((), device="cuda")
        self.weight = torch.zeros((), device="cuda")

    def run(self, step: Step, options: Mapping[str, Any]) -> list[Any]:
        """Run Megatron's schedule on the microbatches of ``step``, with ``options``, and return its
        result."""
        # The job seeds torch as it hands a microbatch out, but a pipeline runs the microbatch much later.
        batches, self._seeds = zip(*((batch, torch.initial_seed()) for batch in step), strict=True)
        for chunk in self._chunks:
            chunk.zero_grad_buffer()
        interleaved = len(self._chunks) > 1
        settings: dict[str, Any] = {
            "finalize_model_grads_func": partial(self._finalize, self._config.finalize_model_grads_func),
            "microbatch_group_size_per_vp_stage": self._group_size(len(batches)),
        }
        with patch.multiple(self._config, **settings):
            results: list[Any] = get_forward_backward_func()(
                forward_step_func=self._forward,
                data_iterator=[iter(batches) for _ in self._chunks] if interleaved else iter(batches),
                model=self._chunks if interleaved else self._chunks[0],
                num_microbatches=len(batches),
                **{"micro_batch_size": self._micro_batch_size, **options},
            )
        return results

    def _group_size(self, microbatches: int) -> int:
        """Return a group size that Megatron's interleaved schedule accepts for this many ``microbatches``.

        The configured size may not fit, because a replica gets more microbatches when it takes over the work
        of an absent replica.
        """
        stages = parallel_state.get_pipeline_model_parallel_world_size()
        # Megatron refuses a last group that has fewer microbatches than there are stages.
        sizes = range(self._config.microbatch_group_size_per_vp_stage, microbatches)
        return next((size for size in sizes if not 0 < microbatches % size < stages), microbatches)

    def _forward(self, batches: Any, chunk: Any, *more: Any) -> Any:
        """Run the script's forward, seeded by the microbatch so that any replica draws the same numbers."""
        stage = self._chunks.index(chunk) * parallel_state.get_pipeline_model_parallel_world_size()
        stage += parallel_state.get_pipeline_model_parallel_rank()
        tensor_parallel.model_parallel_cuda_manual_seed(self._seeds[self._calls[chunk]] + STAGE_SEEDS * stage)
        self._calls[chunk] += 1
        output, loss_func = self._script_forward(batches, chunk, *more)
        return output, partial(self._observed, loss_func)

    def _observed(self, loss_func: Callable[[Any], Any], output: Any) -> Any:
        """Call ``loss_func``, and add its loss to ``loss_sum`` with the weight that the schedule gives it."""
        result = loss_func(output)
        if parallel_state.get_tensor_model_parallel_rank() == 0:
            loss = result[0].detach().reshape(())
            tokens = result[1].reshape(()) if len(result) == 3 else torch.ones_like(loss)
            samples = self._micro_batch_size / parallel_state.get_context_parallel_world_size()
            weight = tokens if self._config.calculate_per_token_loss else samples
            self.loss_sum += loss / tokens.clamp(min=1) * weight
            self.weight += weight
        return result

    def _finalize(self, finalize: Callable[..., None] | None, *args: Any, **kwargs: Any) -> None:
        """Reduce the gradients within the replica, but do not update the experts' bias yet: that needs the
        token counts of all replicas."""
        with patch.object(self._config, "moe_router_enable_expert_bias", False):
            (finalize or finalize_model_grads)(*args, **kwargs)


def update_expert_bias(chunks: list[Any]) -> None:
    """Update the MoE routers' load-balancing bias from their token counts, already summed over all ranks."""
    config = chunks[0].config
    if config.moe_router_enable_expert_bias:
        _update_router_expert_bias(chunks, config)
        reset_model_temporary_tensors(config, chunks)
