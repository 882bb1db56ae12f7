"""Configures the debug models of torchtitan 0.4 for CPUs.

    fthsdp launch --replicas 2 --ranks 2 -- -m benchmarks.training.titan_recipes

That runs ``fthsdp.titan`` with the recipe ``llama3``. Import this module before the rest of torchtitan.
"""

from benchmarks.training.titan_shims import TEXTS, ByteTokenizer, dense_attention  # isort: skip

import json
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import Any

from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data.sources import IndexedJsonlSource
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.models.common.attention import FlexInnerAttention
from torchtitan.observability.metrics import BaseLogger as BaseLogger

from fthsdp.titan import main
from ftruntime.checkpoints.catalogue import durable

FlexInnerAttention._compiled_flex_attn = dense_attention


def case_config(
    model: str, degrees: dict[str, int], layers: int, steps: int, folder: Path, flags: list[str]
) -> Any:
    """Return torchtitan's recipe for the first ``layers`` of its debug model, with local text."""
    assert not flags, "torchtitan 0.4 takes its settings from a recipe"
    length = 256 if "context_parallel_degree" in degrees else 32
    stages = degrees.get("pipeline_parallel_degree", 1)
    parallelism = ParallelismConfig(**degrees, pipeline_parallel_schedule="1F1B", num_pp_microbatches=stages)
    recipe = getattr(import_module(f"torchtitan_recipes.tests.models.{model}"), f"{model}_debugmodel")
    config = recipe(length, parallelism=parallelism, attn_backend="flex")
    del config.model.layers[layers:]
    texts = folder / "texts.jsonl"
    durable(texts, "\n".join(json.dumps({"text": text}) for text in TEXTS).encode())
    packing = config.dataloader.dataset
    source = IndexedJsonlSource.Config(patterns=(str(texts),))
    config.dataloader.dataset = replace(packing, dataset=replace(packing.dataset, source=source))
    config.tokenizer = ByteTokenizer.Config()
    config.training.steps = steps
    config.training.num_tokens_per_microbatch_per_dp_rank = length
    config.training.mixed_precision_param = "float32"
    config.training.disable_cuda_graphs = True
    config.checkpointer = CheckpointManager.Config(interval=3, last_save_model_only=True)
    config.debug.seed = 1
    config.dump_folder = str(folder)
    return config


def llama3() -> Any:
    """Return a recipe of 12 steps with checkpoints and an export, which writes to the folder ``outputs``."""
    return case_config("llama3", {}, layers=1, steps=12, folder=Path("outputs"), flags=[])


if __name__ == "__main__":
    main(["--module", "__main__", "--config", "llama3"])
