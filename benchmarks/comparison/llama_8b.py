"""Trains Llama 3 8B with FSDP2 for ``real_sizes.py``, on mock GPUs: ``llama_8b.py plain|trainer``."""

from __future__ import annotations

import sys

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from fthsdp import RandomBatches, Trainer, replica_mesh

WIDTH = 4096
HIDDEN = 14336
HEAD = 128
KV_WIDTH = 1024
WORDS = 128256
LAYERS = 32
TOKENS = 4096  # of one GPU in a step
STEPS = 4


class Block(nn.Module):
    """One layer. It leaves out the rotary positions, which have no parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.attention_norm = nn.RMSNorm(WIDTH)
        self.qkv = nn.ModuleList(nn.Linear(WIDTH, size, bias=False) for size in (WIDTH, KV_WIDTH, KV_WIDTH))
        self.out = nn.Linear(WIDTH, WIDTH, bias=False)
        self.norm = nn.RMSNorm(WIDTH)
        self.gate = nn.Linear(WIDTH, HIDDEN, bias=False)
        self.up = nn.Linear(WIDTH, HIDDEN, bias=False)
        self.down = nn.Linear(HIDDEN, WIDTH, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        normed = self.attention_norm(x)
        query, key, value = (part(normed).unflatten(-1, (-1, HEAD)).transpose(1, 2) for part in self.qkv)
        mixed = F.scaled_dot_product_attention(query, key, value, is_causal=True, enable_gqa=True)
        x = x + self.out(mixed.transpose(1, 2).flatten(2))
        normed = self.norm(x)
        result: Tensor = x + self.down(F.silu(self.gate(normed)) * self.up(normed))
        return result


def batch() -> Tensor:
    return torch.randint(WORDS, (1, TOKENS + 1))


def main() -> None:
    mesh = replica_mesh()
    with torch.device("cuda"):
        blocks = [Block() for _ in range(LAYERS)]
        head = nn.Linear(WIDTH, WORDS, bias=False)
        model = nn.Sequential(nn.Embedding(WORDS, WIDTH), *blocks, nn.RMSNorm(WIDTH), head)
    for module in (*blocks, model):
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)

    def loss_of(tokens: Tensor) -> Tensor:
        return F.cross_entropy(model(tokens[:, :-1]).flatten(0, 1).float(), tokens[:, 1:].flatten())

    if sys.argv[1] == "plain":
        for _ in range(STEPS):
            loss_of(batch().to("cuda", non_blocking=True)).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
        return
    for step in Trainer(model, optimizer, data=RandomBatches(batch, 1), max_norm=1.0).steps(until=STEPS):
        for tokens in step:
            step.backward(loss_of(tokens))


if __name__ == "__main__":
    main()
