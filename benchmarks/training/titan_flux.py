"""Shrinks the debug recipe of torchtitan's Flux, and gives it small random encoders and local images."""

import benchmarks.training.titan_shims  # isort: skip # noqa: F401

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from PIL import Image
from torchtitan.models.flux import hf_embedder, model, tokenizer, trainer
from transformers import CLIPTextConfig, T5Config

PIXELS, TOKENS = 64, 16
SIZES = {1536 * n: 128 * n for n in range(1, 8)} | {12: 1, 4096: 32, 768: 32}  # one head in place of twelve


class _Bytes:
    def __init__(self, path: str, max_length: int) -> None:
        pass

    def encode(self, text: str) -> torch.Tensor:
        return torch.tensor([list(text.encode().ljust(TOKENS)[:TOKENS])])


def _seeded(function: Any, seed: Callable[..., int] = lambda *arguments: 0) -> Any:
    def call(*arguments: Any, **options: Any) -> Any:
        torch.manual_seed(seed(*arguments))
        return function(*arguments, **options)

    return call


tokenizer.FluxTokenizer = _Bytes
# Pretrained encoders would be equal at all ranks, and two runs are comparable only with the same noise.
trainer.load_ae = _seeded(trainer.load_ae)
hf_embedder.FluxEmbedder.__init__ = _seeded(hf_embedder.FluxEmbedder.__init__)
model.FluxModel.preprocess_inputs = _seeded(
    model.FluxModel.preprocess_inputs, lambda _, inputs: int(inputs["t5"].sum())
)


def _with_image(process: Any, sample: dict[str, str], *arguments: Any, **options: Any) -> Any:
    image = Image.fromarray(options["rng"].integers(256, size=(PIXELS, PIXELS, 3), dtype="uint8"))
    return process({"txt": sample["text"], "jpg": image}, *arguments, **options)


def use_local_parts(config: Any, source: Any, folder: Path) -> None:
    encoder, data = config.encoder, config.dataloader.dataset
    encoder.random_init, encoder.clip_encoder, encoder.t5_encoder = True, f"{folder}/clip", f"{folder}/t5"
    CLIPTextConfig(hidden_size=32, intermediate_size=32, num_hidden_layers=1).save_pretrained(folder / "clip")
    T5Config(vocab_size=256, d_model=32, d_ff=32, num_layers=1).save_pretrained(folder / "t5")
    config.model.autoencoder.ch = 32
    process = partial(_with_image, data.processor.data_processor)
    processor = replace(data.processor, data_processor=process, img_size=PIXELS)
    config.dataloader.dataset = replace(data, source=source, processor=processor)
