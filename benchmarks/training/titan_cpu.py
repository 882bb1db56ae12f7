"""Configures the debug models of torchtitan 0.3 for CPUs.

    fthsdp launch --replicas 2 --ranks 2 -- -m benchmarks.training.titan_cpu

That runs ``fthsdp.titan`` with the recipe ``llama3``. Import this module before the rest of torchtitan.
"""

from benchmarks.training.titan_shims import TEXTS, ByteTokenizer, dense_attention  # isort: skip

from pathlib import Path
from typing import Any

from datasets import Dataset
from torchtitan.config import ConfigManager
from torchtitan.hf_datasets import DatasetConfig, text_datasets
from torchtitan.models.common.attention import FlexAttention

from fthsdp.titan import main

_TEXT = Dataset.from_dict({"text": TEXTS})
text_datasets.DATASETS["python"] = DatasetConfig("", lambda path: _TEXT, lambda sample: sample["text"])
FlexAttention._compiled_flex_attn = dense_attention


def debug_config(model: str, layers: int, flags: list[str]) -> Any:
    """The first ``layers`` of torchtitan's debug model, trained on the text of Python's ``help``."""
    config = ConfigManager().parse_args([
        "--module", model, "--config", f"{model}_debugmodel", "--dataloader.dataset", "python",
        "--validator.dataloader.dataset", "python", "--training.disable_cuda_graphs",
        "--training.mixed_precision_param", "float32", "--parallelism.spmd_backend", "partial_dtensor",
        "--debug.seed", "1", *flags,
    ])  # fmt: skip
    config.tokenizer = ByteTokenizer.Config()
    del config.model_spec.model.layers[layers:]
    return config


def case_config(
    model: str, degrees: dict[str, int], layers: int, steps: int, folder: Path, flags: list[str]
) -> Any:
    """Return ``debug_config`` with a batch that is as small as the ``degrees`` of parallelism allow."""
    settings = {f"parallelism.{name}": degree for name, degree in degrees.items()} | {
        "parallelism.pipeline_parallel_schedule": "1F1B",
        "training.steps": steps,
        "training.seq_len": 256 if "context_parallel_degree" in degrees else 32,
        "training.local_batch_size": degrees.get("pipeline_parallel_degree", 1),
        "dump_folder": folder,
    }
    words = [f"--{name}={value}" for name, value in settings.items()]
    return debug_config(
        model, layers, [*words, "--checkpoint.enable", "--checkpoint.last_save_model_only", *flags]
    )


def llama3() -> Any:
    """Return a recipe of 12 steps with checkpoints and an export, which writes to the folder ``outputs``."""
    return case_config("llama3", {}, 1, 12, Path("outputs"), ["--checkpoint.interval=3"])


if __name__ == "__main__":
    main(["--module", "__main__", "--config", "llama3"])
