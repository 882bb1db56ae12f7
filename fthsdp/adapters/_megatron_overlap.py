"""Submits the gradients of each of Megatron's bucket groups as soon as the replica has reduced them.

``finalize_model_grads`` changes some gradients after that: those of norms under tensor parallelism, and of
embeddings that stages share. They are submitted last. If it changes any other, the round is withdrawn (!).
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, Final
from unittest.mock import patch

import torch
from megatron.core.distributed.finalize_model_grads import finalize_model_grads
from torch import Tensor

from ftruntime.train import Step, job_size

FINALIZED: Final = (
    "sequence_parallel",
    "average_gradients_across_tp_domain",
    "pipeline_parallel",
    "shared_embedding",
)
# An optimizer's lists of the model's parameters, and of their master weights.
MASTERS: Final = {
    "model_float16_groups": "shard_fp32_from_float16_groups",
    "model_fp32_groups": "shard_fp32_groups",
    "float16_groups": "fp32_from_float16_groups",
}


class EarlyShards:
    """Hooks the bucket groups of ``chunks``, whose master weights in ``optimizers`` are ``shards``.

    order:  the shards' names in the order of their submission; empty if none is submitted early
    """

    def __init__(self, chunks: list[Any], optimizers: list[Any], shards: Mapping[str, Tensor]) -> None:
        self._chunks = chunks
        self._groups: dict[Any, dict[str, Tensor]] = {}  # the views of each one's buffer, by shard
        self.order: list[str] = []
        self._end_bytes = 0
        if not _can_overlap(chunks[0].ddp_config):
            return
        names = {shard: name for name, shard in shards.items()}
        views = {param: (names[shard], view) for one in optimizers for param, shard, view in _views(one)}
        place = {param: at for at, param in enumerate(p for chunk in chunks for p in chunk.parameters())}
        groups = [g for chunk in chunks for g in (*chunk.bucket_groups, *chunk.expert_parallel_bucket_groups)]
        for group in sorted(groups, key=lambda group: -min(place[param] for param in group.params)):
            params = sorted(group.params, key=lambda param: -place[param])
            if early := dict(views[param] for param in params if param in views and _is_early(param)):
                self._groups[group] = early
        self.order = list(dict.fromkeys(name for some in (*self._groups.values(), shards) for name in some))
        self._side = torch.Stream("cuda")

    @contextmanager
    def submitting(self, step: Step, samples: int) -> Iterator[set[str]]:
        """Wrap a schedule over the replica's ``samples``, and yield the set of the shards that it submits."""
        config = self._chunks[0].config
        self._submitted: set[str] = set()
        is_stock = config.finalize_model_grads_func in (None, finalize_model_grads)
        if not (self._groups and is_stock and step.can_withdraw):
            yield self._submitted
            return
        self._step = step
        self._scale = 1.0 if config.calculate_per_token_loss else float(samples)
        self._waiting = deque[Any]()
        self._norms: list[tuple[Any, Tensor]] = []
        self._changes: list[Tensor] = []
        self._limit_bytes = 0
        self._is_scaled = False
        hooks: list[tuple[Any, str, Callable[..., None]]] = []
        hooks += [(group, "start_grad_sync", self._start) for group in self._groups]
        hooks += [(chunk, "finish_grad_sync", self._finish) for chunk in self._chunks]
        hooks += [(chunk, "scale_gradients", self._divide_by_tokens) for chunk in self._chunks]
        with ExitStack() as stack:
            for owner, name, hook in hooks:
                stack.enter_context(patch.object(owner, name, partial(hook, owner, getattr(owner, name))))
            yield self._submitted
        del self._step  # it holds the microbatches
        self._compare_norms()
        is_changed = bool(self._changes and torch.cat(self._changes).any())
        if is_changed or self._is_scaled != config.calculate_per_token_loss:
            step.withdraw()
            self._submitted.clear()
        if is_changed:
            self._groups = {}

    def note_memory(self) -> None:
        """Note how much memory a step needs in any case. Call it when all shards are submitted."""
        if self._groups:
            self._end_bytes = torch.cuda.memory_allocated()

    def _start(self, group: Any, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Begin the group's reduction, and submit the groups whose buckets fit into the freed memory."""
        original(*args, **kwargs)
        if group not in self._waiting and self._submitted.isdisjoint(self._groups[group]):
            self._waiting.append(group)
        self._limit_bytes = self._limit_bytes or max(self._end_bytes, torch.cuda.memory_allocated())
        while self._waiting:
            needed_bytes = 4 * sum(view.numel() for view in self._groups[self._waiting[0]].values())
            if torch.cuda.memory_allocated() + needed_bytes > self._limit_bytes:
                break
            self._submit(self._waiting.popleft())

    def _finish(self, chunk: Any, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        original(*args, **kwargs)
        while self._waiting:
            self._submit(self._waiting.popleft())
        torch.accelerator.current_stream().wait_stream(self._side)

    def _divide_by_tokens(self, chunk: Any, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        self._compare_norms()
        self._is_scaled = True
        original(*args, **kwargs)

    def _submit(self, group: Any) -> None:
        views = self._groups[group]
        self._side.wait_stream(torch.accelerator.current_stream())
        with self._side:  # so that the backward pass does not wait for the reduction
            if group.grad_reduce_handle is not None:
                group.grad_reduce_handle.wait()
            self._step.submit(views, self._scale)
            self._norms.append((group, self._norms_of(group)))
        self._submitted.update(views)

    def _norms_of(self, group: Any) -> Tensor:
        views = list(self._groups[group].values())
        return torch.stack(torch._foreach_norm(views, 2, dtype=torch.float32)).nan_to_num()

    def _compare_norms(self) -> None:
        self._changes += [norms != self._norms_of(group) for group, norms in self._norms]
        self._norms = []


def _can_overlap(config: Any) -> bool:
    """Return whether there are other replicas, and a bucket is reduced by one collective during backward."""
    is_one_collective = config.num_distributed_optimizer_instances == 1 and not getattr(
        config, "reduce_scatter_with_fp32_accumulation", False
    )
    return bool(config.overlap_grad_reduce and is_one_collective and job_size().replicas > 1)


def _is_early(param: Tensor) -> bool:
    return param.ndim > 1 and not any(getattr(param, name, False) for name in FINALIZED)


def _views(optimizer: Any) -> Iterator[tuple[Any, Tensor, Tensor]]:
    """Yield each of the model's parameters, this rank's shard of it, and that shard's gradient."""
    param_of: dict[Tensor, Any] = {}
    for of_model, masters in MASTERS.items():
        for params, shards in zip(
            getattr(optimizer, of_model, ()), getattr(optimizer, masters, ()), strict=False
        ):
            param_of.update(zip(shards, params, strict=True))
    for shard in optimizer.get_parameters():
        param = param_of.get(shard, shard)
        if not hasattr(param, "main_grad"):
            continue
        view = param.main_grad
        if optimizer.config.use_distributed_optimizer:
            span = optimizer._get_model_param_range_map(param)["param"]
            view = view.view(-1)[span.start : span.end]
        yield param, shard, view
