"""A model with the shapes of MPT, trained with FSDP as llm-foundry's benchmarks configure it.

llm-foundry of 2023 does not run on today's torch, so this script rebuilds its runs from their settings.
"""

import argparse
import os

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.fsdp import FullyShardedDataParallel, MixedPrecision
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.utils.checkpoint import checkpoint

VOCABULARY = 50368
SIZES = {  # width, heads, layers
    "125m": (768, 12, 12),
    "350m": (1024, 16, 24),
    "760m": (1536, 12, 24),
    "1b": (2048, 16, 24),
    "3b": (2560, 20, 32),
    "7b": (4096, 32, 32),
    "13b": (5120, 40, 40),
    "30b": (7168, 56, 48),
    "70b": (8192, 64, 80),
}

parser = argparse.ArgumentParser()
parser.add_argument("size", choices=SIZES)
for name in ("length", "batch", "microbatches"):
    parser.add_argument(name, type=int)
parser.add_argument("--recompute", action="store_true")
options = parser.parse_args()
width, heads, layers = SIZES[options.size]


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.attention_norm = nn.LayerNorm(width)
        self.qkv = nn.Linear(width, 3 * width)
        self.out = nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x: Tensor) -> Tensor:
        return checkpoint(self._layer, x, use_reentrant=False) if options.recompute else self._layer(x)

    def _layer(self, x: Tensor) -> Tensor:
        parts = self.qkv(self.attention_norm(x)).chunk(3, -1)
        q, k, v = (part.unflatten(-1, (heads, -1)).transpose(1, 2) for part in parts)
        x = x + self.out(F.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Embedding(VOCABULARY, width)
        self.positions = nn.Embedding(options.length, width)
        self.blocks = nn.Sequential(*(Block() for _ in range(layers)), nn.LayerNorm(width))

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.words(tokens) + self.positions(torch.arange(options.length, device="cuda"))
        return F.linear(self.blocks(x), self.words.weight).flatten(0, 1)


def train(tokens: Tensor) -> None:
    logits = model(tokens)
    labels = tokens.roll(-1).flatten()
    F.cross_entropy(logits, labels).backward()
    with torch.no_grad(), torch.autocast("cuda", torch.bfloat16):
        for _ in ("cross entropy", "perplexity"):  # llm-foundry's default metrics, for each microbatch
            F.cross_entropy(logits, labels)


torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
with torch.device("meta"):
    plain = Model()
model = FullyShardedDataParallel(
    plain,
    auto_wrap_policy=ModuleWrapPolicy([Block]),
    mixed_precision=MixedPrecision(torch.bfloat16, torch.float32),
    param_init_fn=lambda module: module.to_empty(device="cuda", recurse=False),
    device_id=torch.cuda.current_device(),
)
optimizer = torch.optim.AdamW(model.parameters(), foreach=False)
for _ in range(10):
    for _ in range(options.microbatches):
        train(torch.randint(VOCABULARY, (options.batch, options.length)).cuda())
    model.clip_grad_norm_(1.0)
    optimizer.step()
    optimizer.zero_grad()
dist.destroy_process_group()
