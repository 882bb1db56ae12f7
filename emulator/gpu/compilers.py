"""Replaces what would generate GPU code: ``torch.compile``, FlexAttention and Triton."""

import importlib.util
import math
import sys
from collections.abc import Iterable
from functools import partial, wraps
from types import CodeType, FunctionType
from typing import Any

import torch
import torch._dynamo
from torch import Tensor
from torch.nn.attention import flex_attention as flex

from .attention import for_each_head
from .block_masks import BlockMasks, visited_share
from .cuda_module import replace
from .flash_kernels import skip_attention
from .inductor import PART, compile_graph
from .machine import Machine
from .triton_kernels import patch_triton

_flex: Any = flex


def patch_compilers(machine: Machine, eager: bool) -> None:
    """Replace ``torch.compile``, FlexAttention and Triton's launches. ``eager`` turns compilation off."""
    compile_ = torch.compile
    has_triton = importlib.util.find_spec("triton") is not None
    eager = eager or not has_triton

    @wraps(compile_)
    def compile_for_mock(model: Any = None, **options: Any) -> Any:
        if model is None:
            return partial(compile_for_mock, **options)
        if options.get("disable") or model is attention:
            return model
        if model is create_block_mask:
            return partial(masks.create, True)
        if _asks_for_graphs(options):
            machine.substitute("CUDA graphs", "those of torch.compile were left out, with their memory")
        if eager:
            reason = "" if has_triton else ", because Triton is not installed"
            machine.substitute(PART, f"ignored{reason}, so compiled code has eager mode's memory")
            # A module keeps its wrapper, so that the keys of its ``state_dict`` are those on a GPU.
            return compile_(model, backend="eager") if isinstance(model, torch.nn.Module) else model
        if options.get("backend") in ("eager", "aot_eager"):
            return compile_(model, **options)
        return compile_(model, backend=backend, dynamic=options.get("dynamic"))

    def backend(graph: Any, inputs: list[Any]) -> Any:
        return compile_graph(machine, graph, inputs)

    traceable = _flex.flex_attention

    @wraps(traceable)
    def attention(*args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_dynamo_compiling():  # Inductor plans it with the rest of the graph
            return traceable(*args, **kwargs)
        return _flex_attention(machine, *args, **kwargs)

    whole_mask = _flex.create_block_mask
    masks = BlockMasks(machine, whole_mask)

    @wraps(whole_mask)
    def create_block_mask(*args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_dynamo_compiling():
            return whole_mask(*args, **kwargs)
        return masks.create(False, *args, **kwargs)

    if eager:
        torch.compiler.set_stance("force_eager")
    # What Dynamo cannot trace on a mock says nothing about a GPU, and so runs eagerly.
    replace(torch._dynamo.config, suppress_errors=True)
    replace(torch._dynamo.guards, profile_guard_manager=lambda *args: 0.0)  # it flushes the CPU's caches
    replace(torch, compile=compile_for_mock)
    replace(flex, flex_attention=attention, create_block_mask=create_block_mask)
    if has_triton:
        patch_triton(machine)
    for name, module in list(sys.modules.items()):
        if name.startswith(f"{__package__}."):
            _hide_from_dynamo(vars(module).values(), name)


def _asks_for_graphs(options: dict[str, Any]) -> bool:
    """Return whether ``torch.compile`` would replay CUDA graphs on a GPU, given its keyword arguments."""
    if (backend := options.get("backend") or "inductor") != "inductor":
        return bool(backend == "cudagraphs")
    if options.get("mode") in ("reduce-overhead", "max-autotune"):
        return True
    default = importlib.import_module("torch._inductor.config").triton.cudagraphs
    return bool((options.get("options") or {}).get("triton.cudagraphs", default))


def note_uncompiled(machine: Machine) -> None:
    """Report it if Dynamo has left code uncompiled, because it may compile that code on a real GPU."""
    counters = torch._dynamo.utils.counters
    if counters["graph_break"] or counters["frames"]["ok"] < counters["frames"]["total"]:
        machine.substitute(PART, "some code was not compiled, and has eager mode's memory")


def _hide_from_dynamo(values: Iterable[Any], module: str) -> None:
    """Keep Dynamo from compiling the mock's own functions, which run wherever a graph breaks."""
    frames: Any = torch._C._dynamo.eval_frame
    skip = frames._FrameExecStrategy(frames._FrameAction.SKIP, frames._FrameAction.SKIP)
    for value in values:
        if isinstance(value, CodeType):
            frames.set_code_exec_strategy(value, skip)
            _hide_from_dynamo(value.co_consts, module)
        elif isinstance(value, FunctionType | type) and value.__module__ == module:
            _hide_from_dynamo(vars(value).values() if isinstance(value, type) else [value.__code__], module)


def _flex_attention(
    machine: Machine,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    score_mod: Any = None,
    block_mask: Any = None,
    scale: float | None = None,
    enable_gqa: bool = False,
    return_lse: bool = False,
    kernel_options: Any = None,
    *,
    return_aux: Any = None,
) -> Any:
    """Compute FlexAttention unfused. If the score matrix is large, only allocate as a fused kernel would."""
    if not query.is_cuda or 4 * query.shape[:3].numel() * key.size(2) <= machine.compute_bytes:
        scores = _scores(query, key, score_mod, block_mask, scale)
        out = torch.ops.aten._safe_softmax(scores, 3).to(value.dtype) @ for_each_head(value, query)
        log_sum, largest = scores.logsumexp(3), scores.amax(3)
    else:
        skipped: Any = _SkippedAttention.apply
        out, log_sum = skipped(machine, block_mask, query, key, value)
        largest = log_sum.detach()
    if return_aux is not None:
        return out, flex.AuxOutput(
            log_sum if return_aux.lse else None, largest if return_aux.max_scores else None
        )
    return (out, log_sum) if return_lse else out


def _scores(query: Tensor, key: Tensor, score_mod: Any, block_mask: Any, scale: float | None) -> Tensor:
    scale = query.size(3) ** -0.5 if scale is None else scale
    scores: Tensor = query.float() @ for_each_head(key, query).float().mT * scale
    if score_mod is not None:
        indices = [torch.arange(size, device=query.device) for size in scores.shape]
        with torch._dynamo._trace_wrapped_higher_order_op.TransformGetItemToIndex():
            scores = _flex._vmap_for_bhqkv(score_mod, prefix=(0,))(scores, *indices)
    if block_mask is None:
        return scores
    return scores.masked_fill(~_flex.create_mask(block_mask.mask_mod, *scores.shape, query.device), -math.inf)


class _SkippedAttention(torch.autograd.Function):
    """Allocates and times FlexAttention on large tensors, without computing it."""

    @staticmethod
    def forward(
        ctx: Any, machine: Machine, mask: Any, query: Tensor, key: Tensor, value: Tensor
    ) -> tuple[Tensor, Tensor]:
        share = mask and visited_share(machine, mask.kv_indices, mask.kv_num_blocks, mask.full_kv_num_blocks)
        shape = query.shape, key.size(2)
        ctx.skip = partial(skip_attention, machine, shape=shape, causal=mask is not None, share=share)
        batch, heads, length, _ = query.shape
        if query.stride(1) < query.stride(2):
            out = query.new_empty(batch, length, heads, value.size(3)).transpose(1, 2)
        else:
            out = query.new_empty(batch, heads, length, value.size(3))
        log_sum = query.new_empty(batch, heads, length, dtype=torch.float32)
        ctx.skip("flex", ([query, key, value], [out, log_sum]))
        ctx.save_for_backward(query, key, value, out, log_sum)
        return out, log_sum

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        saved = ctx.saved_tensors
        results = [torch.empty_like(tensor) for tensor in saved[:3]]
        ctx.skip("flex_backward", ([*saved, *gradients], results))
        return None, None, *results
