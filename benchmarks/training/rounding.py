"""Measures how far apart two honest computations of a gradient are, which sets the floors of the proof.

    python -m benchmarks.training.rounding

The two differ only in the kernel for attention. The table goes into ``rounding.md``.
"""

import codecs
import math
import this
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
import transformers
from torch.nn.attention import SDPBackend, sdpa_kernel

from benchmarks.pages import write_measured
from ftruntime.protocol.proof import usual

TEXT = codecs.decode(this.s, "rot13")
PRETRAINED = "distilbert/distilgpt2"


def models() -> Iterator[tuple[str, Any, torch.Tensor]]:
    sizes = {"vocab_size": 256, "hidden_size": 64, "num_attention_heads": 4}
    letters = torch.tensor([list(TEXT.encode())])
    for layers in (2, 24):
        torch.manual_seed(0)
        config = transformers.LlamaConfig(**sizes, intermediate_size=128, num_hidden_layers=layers)
        yield f"Llama, {layers} layers", transformers.LlamaForCausalLM(config), letters[:, :128]
    torch.manual_seed(0)
    config = transformers.MixtralConfig(
        **sizes, intermediate_size=64, num_hidden_layers=8, num_key_value_heads=4
    )
    yield "Mixtral, 8 layers", transformers.MixtralForCausalLM(config), letters[:, :256]
    tokens = transformers.AutoTokenizer.from_pretrained(PRETRAINED)(TEXT, return_tensors="pt").input_ids
    yield (
        "distilgpt2, pretrained",
        transformers.AutoModelForCausalLM.from_pretrained(PRETRAINED),
        tokens[:, :24],
    )


def gradients(model: Any, tokens: torch.Tensor, coarse: bool, kernel: SDPBackend) -> list[torch.Tensor]:
    with sdpa_kernel(kernel), torch.autocast("cpu", enabled=coarse):
        loss = model(tokens, labels=tokens).loss
    return list(torch.autograd.grad(loss, list(model.parameters())))


def cells(model: Any, tokens: torch.Tensor, coarse: bool) -> str:
    one = gradients(model, tokens, coarse, SDPBackend.MATH)
    other = gradients(model, tokens, coarse, SDPBackend.FLASH_ATTENTION)
    lengths = [float(each.norm()) for each in one]
    distances = [float((mine - theirs).norm()) for mine, theirs in zip(one, other, strict=True)]
    least = usual(lengths)
    worst = max(distance / max(length, least) for distance, length in zip(distances, lengths, strict=True))
    return f"{math.hypot(*distances) / math.hypot(*lengths):.2g} | {worst:.2g}"


def main() -> None:
    torch.set_num_threads(1)
    rows = [
        "| model | float32, whole | worst tensor | bfloat16, whole | worst tensor |",
        "|---|---|---|---|---|",
    ]
    for name, model, tokens in models():
        model.eval()
        rows.append(f"| {name} | {cells(model, tokens, False)} | {cells(model, tokens, True)} |")
        print(rows[-1], flush=True)
    write_measured(Path(__file__).with_name("rounding.md"), "\n".join(rows), "rounding")


if __name__ == "__main__":
    main()
