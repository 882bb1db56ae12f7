"""Runs ``fthsdp.titan`` with a recipe of torchtitan 0.3, its checkpoints on, and text that needs no download.

The arguments are the recipe's module and name, the number of layers to keep, and torchtitan's own options.
"""

from __future__ import annotations

import sys
import tempfile
from typing import Any

import torch
from datasets import Dataset
from tokenizers import Tokenizer, models, pre_tokenizers
from torchtitan.config import ConfigManager
from torchtitan.hf_datasets import DatasetConfig, text_datasets

from fthsdp.titan import main

WORDS, ROWS = 1000, 4096

if not hasattr(torch.distributed, "set_timeout"):  # torch 2.13
    torch.distributed.set_timeout = torch.distributed.distributed_c10d._set_pg_timeout


def recipe() -> Any:
    module, name, layers, *options = sys.argv[1:]
    config = ConfigManager().parse_args([
        "--module", module, "--config", name, "--dataloader.dataset=numbers", f"--hf_assets_path={assets}",
        "--training.disable_cuda_graphs", "--parallelism.spmd_backend=partial_dtensor", "--debug.seed=1",
        "--training.steps=3", "--checkpoint.enable", "--checkpoint.interval=2", *options,
    ])  # fmt: skip
    del config.model_spec.model.layers[int(layers) :]
    return config


if __name__ == "__main__":
    rows = Dataset.from_dict({"text": [f"{row // WORDS} {row % WORDS} " * 256 for row in range(ROWS)]})
    text_datasets.DATASETS["numbers"] = DatasetConfig("", lambda path: rows, lambda row: row["text"])
    words = ["<s>", "</s>", *map(str, range(WORDS))]
    tokenizer = Tokenizer(models.WordLevel({word: number for number, word in enumerate(words)}))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    with tempfile.TemporaryDirectory() as assets:
        tokenizer.save(f"{assets}/tokenizer.json")
        with open(f"{assets}/tokenizer_config.json", "w") as file:
            file.write('{"bos_token": "<s>", "eos_token": "</s>"}')
        main(["--module", "__main__", "--config", "recipe"])
