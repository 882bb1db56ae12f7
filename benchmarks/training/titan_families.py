"""Compares the debug recipe of each model family of torchtitan 0.4 or 0.5 with its stock run, on CPUs.

    python -m benchmarks.training.titan_families                   all families, with one replica and with two
    python -m benchmarks.training.titan_families gpt_oss --replicas 2 --accumulation 2

The recipes keep their optimizers, losses and loaders. They get fewer layers, narrower experts, float32, local
data, and plain torch in place of GPU kernels. ``.ci/titan`` installs what this needs.
"""

import benchmarks.training.titan_kernels  # isort: skip # noqa: F401
from benchmarks.training.titan_shims import RELEASE, TEXTS, ByteTokenizer  # isort: skip

import argparse
import dataclasses
import inspect
import json
import re
import tempfile
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import numpy as np
import torch
from PIL import Image
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data.sources import IndexedJsonlSource
from torchtitan.components.tokenizer import MultiModalTokenizer
from torchtitan.config.parallelism import ParallelismConfig

from benchmarks.frameworks.exports import exported_weights
from benchmarks.training import titan_flux
from benchmarks.training.titan import Curve, rank_main, stock_export, stock_main
from benchmarks.training.titan_recipes import compute_in
from fthsdp.adapters.titan_common import graphs_setting
from tests.ftruntime.forked_jobs import run_job

# The module, the recipe, and how many of its layers are kept (0: all).
RECIPES = {
    "llama3": ("llama3", "llama3_debugmodel", 1),
    "deepseek_v3": ("deepseek_v3", "deepseek_v3_debugmodel", 2),
    "deepseek_v4": ("deepseek_v4", "deepseek_v4_debugmodel", 4),
    "flux": ("flux", "flux_debugmodel", 0),
    "gpt_oss": ("gpt_oss", "gpt_oss_debugmodel_flex", 2),
    "kimi_k2_7": ("kimi_k2_7", "kimi_k2_5_debugmodel", 2),
    "kimi_k3": ("kimi_k3", "kimi_k3_debugmodel", 4),
    "muse_glimmer": ("muse_glimmer", "muse_glimmer_debugmodel", 2),
    "muse_spark": ("muse_spark", "muse_spark_debugmodel", 2),
    "qwen3": ("qwen3", "qwen3_debugmodel", 1),
    "qwen3_moe": ("qwen3", "qwen3_moe_debug", 1),
    "qwen3_5": ("qwen3_5", "qwen35_debugmodel", 4),
    "qwen3_6": ("qwen3_6", "qwen36_debugmodel", 4),
    "qwen3_8": ("qwen3_8", "qwen38_debugmodel", 4),
}
if RELEASE != "0.4":
    RECIPES["kimi_k3_1"] = ("kimi_k3_1", "kimi_k3_1_debugmodel", 4)
    RECIPES["flash_next"] = ("qwen3_8_flash_next", "qwen38_flash_next_debugmodel", 4)
NARROWER = {"gpt_oss": {2880: 64}, "qwen3_moe": {768: 32}, "flux": titan_flux.SIZES}
VOCABULARY = {248320: 2048}
STEPS, LENGTH = 3, 32


class ImageTokenizer(ByteTokenizer):
    """Has one control character for each special token."""

    TOKEN_FIELDS = MultiModalTokenizer.TOKEN_FIELDS
    LOSS_MASK_TOKEN_FIELDS = MultiModalTokenizer.LOSS_MASK_TOKEN_FIELDS

    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(ByteTokenizer.Config):
        tokens: list[str]  # the recipe's, of which two may be the same

    def __init__(self, config: Config, tokenizer_path: str) -> None:
        super().__init__(config, tokenizer_path)
        self.eos_token = "\0"
        for name, token in zip(self.TOKEN_FIELDS, config.tokens, strict=True):
            number = config.tokens.index(token) + 1
            vars(self).update({f"{name}_token": chr(number), f"{name}_id": number})


def _with_image(process: Any, sample: dict[str, str], **options: Any) -> Any:
    pixels = np.random.default_rng(len(sample["text"])).integers(256, size=(56, 56, 3), dtype=np.uint8)
    caption = ascii(sample["text"]).ljust(14)[:14]
    return process(sample={"txt": caption, "jpg": Image.fromarray(pixels)}, **options)


def _resize(config: Any, sizes: dict[int, int], seen: set[int]) -> None:
    if isinstance(config, list):
        for part in config:
            _resize(part, sizes, seen)
    elif dataclasses.is_dataclass(config) and not isinstance(config, type) and id(config) not in seen:
        seen.add(id(config))
        for field in dataclasses.fields(config):
            value = getattr(config, field.name)
            if type(value) is int and value in sizes:
                setattr(config, field.name, sizes[value])
            _resize(value, sizes, seen)


def small_recipe(name: str, folder: Path) -> Any:
    family, function, layers = RECIPES[name]
    module = import_module(f"torchtitan_recipes.tests.models.{family}")
    recipe, build = getattr(module, function), module.build_model_config

    def build_smaller(*arguments: Any, **options: Any) -> Any:
        model = build(*arguments, **options)
        if layers:
            del model.layers[layers:]
        if getattr(model, "vision_encoder", None):
            model.vision_encoder.num_layers = 1
        if name == "flash_next":
            # On CPUs all initial weights would depend on the number of this table's shards.
            (table,) = (layer.ple.ple_embedding.ngram_embedding for layer in model.layers if layer.ple)
            table.param_init = {"weight": partial(torch.nn.init.constant_, val=0.02)}
        _resize(model, VOCABULARY | NARROWER.get(name, {}), set())
        return model

    length = 128 if name == "deepseek_v4" else LENGTH  # a layer of it compresses so many tokens into one
    options = {"seq_len": length, "parallelism": ParallelismConfig(), "attn_backend": "flex"}
    with patch.object(module, "build_model_config", build_smaller):
        config = recipe(
            **{key: options[key] for key in inspect.signature(recipe).parameters if key in options}
        )
    _use_local_data(config, folder)
    training = config.training
    training.steps, training.num_tokens_per_microbatch_per_dp_rank = STEPS, length
    (training if RELEASE == "0.4" else config.model).max_context_length = length
    if name != "muse_spark":  # whose layers cast their inputs to bfloat16
        compute_in(config, "float32")
    setattr(training, graphs_setting(config), True)
    for optimizer in config.optim.optimizer.optimizers:
        if hasattr(optimizer, "ns_steps"):  # Muon's iterations would take most of the time
            optimizer.ns_steps = 1
            if isinstance(optimizer.ns_coefficients[0], tuple):  # those of each iteration
                optimizer.ns_coefficients = optimizer.ns_coefficients[0]
        if hasattr(optimizer, "max_nccl_ctas_for_comms"):
            optimizer.max_nccl_ctas_for_comms, optimizer.ns_device = -1, None
    config.override = type(config.override)()  # of Triton kernels
    config.checkpointer = CheckpointManager.Config(interval=100, last_save_model_only=True)
    config.debug.seed, config.debug.deterministic = 1, False  # which would replace the attention
    return config


def _use_local_data(config: Any, folder: Path) -> None:
    texts = folder / "texts.jsonl"
    texts.write_text("\n".join(json.dumps({"text": text}) for text in TEXTS[:100]))
    source, data = IndexedJsonlSource.Config(patterns=(str(texts),)), config.dataloader.dataset
    if hasattr(config, "encoder"):
        titan_flux.use_local_parts(config, source, folder)
    elif hasattr(data, "dataset"):
        config.tokenizer = ByteTokenizer.Config()
        config.dataloader.dataset = dataclasses.replace(
            data, dataset=dataclasses.replace(data.dataset, source=source)
        )
    else:
        process = partial(_with_image, data.processor.sample_processor)
        processor = dataclasses.replace(data.processor, sample_processor=process)
        resize = processor if RELEASE == "0.4" else config.vision_processor.resize
        if hasattr(resize, "min_pixels"):
            resize.min_pixels = 1024
        tokens = [getattr(config.tokenizer, f"{name}_token") for name in ImageTokenizer.TOKEN_FIELDS]
        config.tokenizer = ImageTokenizer.Config(tokens=tokens)
        config.dataloader.dataset = dataclasses.replace(data, source=source, processor=processor)


class Distance(NamedTuple):
    """The largest relative differences of a step's loss and gradient norm, and the relative L2 distance of
    the exported weights."""

    loss: float
    norm: float
    weights: float

    def __str__(self) -> str:
        return f"loss {self.loss:.0e}, norm {self.norm:.0e}, weights {self.weights:.0e}"


def compare(name: str, replicas: int, folder: Path, accumulation: int = 1, ranks: int = 1) -> Distance | str:
    """Return the distance from a stock run with as many ranks, or the line with which the job is refused."""
    torch.set_num_threads(1)
    config, stock, ours = small_recipe(name, folder), folder / "stock", folder / "ours"
    ranks = 2 if name == "kimi_k2_7" else ranks  # torchtitan's QK-clip needs a mesh
    length = config.training.num_tokens_per_microbatch_per_dp_rank
    config.training.num_tokens_per_train_step = length * ranks * replicas * accumulation
    try:
        run_job(partial(rank_main, config, ours, 0, replicas > 1), ranks, ours, replicas=replicas)
    except SystemExit as failure:
        if refusal := re.search("ConfigError: (.*)", str(failure)):
            return refusal[1]
        raise
    run_job(partial(stock_main, config, stock, replicas), replicas * ranks, stock, replicas=1)
    _, loss, norm = (Curve(ours).read() / Curve(stock).read() - 1).abs().amax(0).tolist()
    expected = exported_weights(stock_export(stock, STEPS))
    difference = exported_weights(ours / f"final/step-{STEPS}") - expected
    return Distance(loss, norm, float(difference.norm() / expected.norm()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("families", nargs="*", default=list(RECIPES))
    parser.add_argument("--replicas", type=int, nargs="+", choices=[1, 2], default=[1, 2])
    parser.add_argument("--accumulation", type=int, default=1)
    given = parser.parse_args()
    for name in given.families:
        for replicas in given.replicas:
            with tempfile.TemporaryDirectory() as folder:
                found = compare(name, replicas, Path(folder), given.accumulation)
            print(f"{name:14} replicas {replicas}: {found}", flush=True)


if __name__ == "__main__":
    main()
