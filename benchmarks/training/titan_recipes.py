"""Configures the debug models of torchtitan 0.4 and 0.5 for CPUs.

    fthsdp launch --replicas 2 --ranks 2 -- -m benchmarks.training.titan_recipes

That runs ``fthsdp.titan`` with the recipe ``llama3``. Import this module before the rest of torchtitan.
"""

from benchmarks.training.titan_shims import RELEASE, TEXTS, ByteTokenizer, dense_attention  # isort: skip

import json
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data.sources import IndexedJsonlSource
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.config.transform import ContextParallelTransform, apply_transforms
from torchtitan.models.common.attention import FlexInnerAttention
from torchtitan.models.common.attention.cp_attention import AllGatherKVFlexInnerAttention

from fthsdp.adapters.titan_common import graphs_setting
from fthsdp.titan import main
from ftruntime.checkpoints.catalogue import durable


def _all_to_all(outputs: list[torch.Tensor], inputs: list[torch.Tensor], group: Any) -> None:
    """Gloo exchanges lists of tensors only if they have one size, but experts get unequal shares."""
    received, sizes = torch.cat(outputs), list(map(len, outputs))
    torch.distributed.all_to_all_single(received, torch.cat(inputs), sizes, list(map(len, inputs)), group)
    torch._foreach_copy_(outputs, received.split(sizes))


FlexInnerAttention._compiled_flex_attn = dense_attention
torch.distributed.all_to_all = _all_to_all
# 0.5 multiplies bfloat16 into float32 gradients, which torch does only on GPUs.
torch.library.impl("aten::mm.dtype", "CPU", lambda a, b, out_dtype: a.to(out_dtype) @ b.to(out_dtype))
torch.library.impl(
    "aten::addmm.dtype_out",
    "CPU",
    lambda base, a, b, out_dtype, **more: torch.addmm(base, a.to(out_dtype), b.to(out_dtype), **more),
)


def compute_in(config: Any, dtype: str) -> None:
    """Keep the parameters in float32, and compute in ``dtype``."""
    if RELEASE == "0.4":
        config.training.dtype, config.training.mixed_precision_param = "float32", dtype
    else:
        config.precision.dtype, config.precision.param_dtype = "float32", dtype


def case_config(
    model: str, degrees: dict[str, int], layers: int, steps: int, folder: Path, flags: list[str]
) -> Any:
    """Return torchtitan's recipe for the first ``layers`` of its debug model, with local text."""
    assert not flags, "since 0.4, torchtitan takes its settings from a recipe"
    length = 256 if "context_parallel_degree" in degrees else 32
    stages = degrees.get("pipeline_parallel_degree", 1)
    parallelism = ParallelismConfig(**degrees, pipeline_parallel_schedule="1F1B", num_pp_microbatches=stages)
    recipe = getattr(import_module(f"torchtitan_recipes.tests.models.{model}"), f"{model}_debugmodel")
    config = recipe(length, parallelism=replace(parallelism, context_parallel_degree=1), attn_backend="flex")
    del config.model.layers[layers:]
    if parallelism.context_parallel_degree > 1:
        config.parallelism = parallelism
        gathered = ContextParallelTransform(
            inner_attention_map={FlexInnerAttention: AllGatherKVFlexInnerAttention}
        )
        config = apply_transforms(config, [gathered])
    texts = folder / "texts.jsonl"
    durable(texts, "\n".join(json.dumps({"text": text}) for text in TEXTS).encode())
    packing = config.dataloader.dataset
    source = IndexedJsonlSource.Config(patterns=(str(texts),))
    config.dataloader.dataset = replace(packing, dataset=replace(packing.dataset, source=source))
    config.tokenizer = ByteTokenizer.Config()
    config.training.steps = steps
    config.training.num_tokens_per_microbatch_per_dp_rank = length
    compute_in(config, "float32")
    setattr(config.training, graphs_setting(config), True)
    config.checkpointer = CheckpointManager.Config(interval=3, last_save_model_only=True)
    config.debug.seed = 1
    config.dump_folder = str(folder)
    return config


def llama3() -> Any:
    """Return a recipe of 12 steps with checkpoints and an export, which writes to the folder ``outputs``."""
    return case_config("llama3", {}, layers=1, steps=12, folder=Path("outputs"), flags=[])


if __name__ == "__main__":
    main(["--module", "__main__", "--config", "llama3"])
