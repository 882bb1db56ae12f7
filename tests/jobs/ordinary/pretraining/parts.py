"""The model, the data and the schedule of a small pretraining on the bytes of Python's ``help``."""

import argparse
import math
import pydoc_data.topics

import numpy as np
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import Dataset

from tests.jobs.ordinary import witness

BLOCK = 16
WIDTH = 32
BATCH = 2
ACCUMULATION = 2
EVALUATE_EVERY = 10


class Tokens(Dataset):
    def __init__(self, first_block, blocks):
        self.tokens = np.memmap(pydoc_data.topics.__file__, np.uint8, "r", offset=first_block * BLOCK)
        self.blocks = blocks

    def __len__(self):
        return self.blocks

    def __getitem__(self, index):
        witness.read(holds_gil=True)
        window = torch.from_numpy(self.tokens[index * BLOCK : (index + 1) * BLOCK + 1].astype(np.int64))
        return window[:-1], window[1:]


class Gpt(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(256, WIDTH)
        self.norm = nn.LayerNorm(WIDTH)
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH, bias=False)
        self.mlp = nn.Sequential(nn.Linear(WIDTH, 2 * WIDTH), nn.GELU(), nn.Linear(2 * WIDTH, WIDTH))
        self.head = nn.Linear(WIDTH, 256, bias=False)
        self.embedding.weight = self.head.weight

    def forward(self, tokens, targets):
        x = self.embedding(tokens)
        q, k, v = self.qkv(self.norm(x)).unsqueeze(1).chunk(3, -1)
        x = x + functional.scaled_dot_product_attention(q, k, v, is_causal=True).squeeze(1)
        logits = self.head(x + self.mlp(x))
        return functional.cross_entropy(logits.flatten(0, 1), targets.flatten())


def arguments():
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=12)
    return parser.parse_args()


def learning_rate(step, steps):
    return 1e-3 * min((step + 1) / 4, 0.55 + 0.45 * math.cos(math.pi * step / steps))


@torch.no_grad()
def evaluate(model, loader):
    model.eval()
    with torch.autocast("cpu", torch.bfloat16):
        losses = [model(x, y).item() for x, y in loader]
    model.train()
    return sum(losses) / len(losses)
