"""Train a small Llama-style model on documents that faker makes, and survive whatever dies meanwhile.

All replicas on one machine:

    fthsdp launch --replicas 3 --ranks 2 -- examples/train_lm.py --steps 200

Kill any of its processes with ``kill -9``: the others train on, and the replica comes back. The lines that
make the script fault tolerant are marked with (ft).
"""

import argparse
import math
import os
import zlib

import torch
import torch.nn.functional as F
from faker import Faker
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

from fthsdp import Trainer, job_size, local_device, replica_mesh  # (ft)

LENGTH = 64  # bytes of a document that are trained


class Documents:
    """An endless corpus: document ``index`` of ``stream`` is the same in every process."""

    def __init__(self, seed=0, batch_size=8):
        self.batch_size = batch_size  # documents of a rank in a step
        self.seed = seed
        self.fake = Faker("en_US")

    def tokens(self, stream, index):
        self.fake.seed_instance(zlib.crc32(f"{self.seed}/{stream}/{index}".encode()))
        return self.fake.text(4 * LENGTH).encode()[: LENGTH + 1].ljust(LENGTH + 1)


class Attention(nn.Module):
    def __init__(self, width, heads):
        super().__init__()
        self.heads = heads
        self.qkv = nn.Linear(width, 3 * width, bias=False)
        self.out = nn.Linear(width, width, bias=False)

    def forward(self, x):
        batch, length, width = x.shape
        parts = self.qkv(x).view(batch, length, 3, self.heads, width // self.heads)
        query, key, value = parts.permute(2, 0, 3, 1, 4)
        mixed = F.scaled_dot_product_attention(rotate(query), rotate(key), value, is_causal=True)
        return self.out(mixed.transpose(1, 2).reshape(batch, length, width))


def rotate(x):
    """Rotary positions."""
    length, half = x.shape[-2], x.shape[-1] // 2
    frequency = 10_000.0 ** (-torch.arange(half, device=x.device) / half)
    angle = torch.arange(length, device=x.device)[:, None] * frequency
    left, right = x[..., :half], x[..., half:]
    turned = [left * angle.cos() - right * angle.sin(), left * angle.sin() + right * angle.cos()]
    return torch.cat(turned, -1).to(x.dtype)


class Block(nn.Module):
    def __init__(self, width, heads):
        super().__init__()
        self.norm1 = nn.RMSNorm(width)
        self.norm2 = nn.RMSNorm(width)
        self.attention = Attention(width, heads)
        self.gate = nn.Linear(width, 2 * width, bias=False)
        self.up = nn.Linear(width, 2 * width, bias=False)
        self.down = nn.Linear(2 * width, width, bias=False)

    def forward(self, x):
        x = x + self.attention(self.norm1(x))
        y = self.norm2(x)
        return x + self.down(F.silu(self.gate(y)) * self.up(y))


class Llama(nn.Module):
    """A language model over bytes."""

    def __init__(self, width, heads, depth):
        super().__init__()
        self.embed = nn.Embedding(256, width)
        self.blocks = nn.ModuleList(Block(width, heads) for _ in range(depth))
        self.norm = nn.RMSNorm(width)
        self.head = nn.Linear(width, 256, bias=False)

    def forward(self, tokens):
        x = self.embed(tokens)
        for block in self.blocks:
            x = block(x)
        return self.head(self.norm(x))


def loss_of(model, documents, device="cpu"):
    """Return the mean loss over all bytes of ``documents``."""
    tokens = torch.tensor([list(document) for document in documents], device=device)
    logits = model(tokens[:, :-1])
    return F.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())


def shard(model):
    """FSDP2 over the ranks of this replica; a replica of one rank trains the plain model."""
    if int(os.environ.get("WORLD_SIZE", "1")) == 1:
        return
    mesh = replica_mesh()  # (ft)
    for block in model.blocks:
        fully_shard(block, mesh=mesh)
    fully_shard(model, mesh=mesh)


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--width", type=int, default=64)
    parser.add_argument("--depth", type=int, default=2)
    parser.add_argument("--samples", type=int, default=8, help="documents of a replica in a step")
    parser.add_argument("--lr", type=float, default=3e-3)
    parser.add_argument("--audit", action="store_true", help="write what the checker needs")
    parser.add_argument("--checkpoint-every", type=int, default=0, help="steps; 0: no checkpoints")
    parser.add_argument("--save", help="file for the parameters of rank 0 at the end")
    parser.add_argument("--timeouts", help="seconds, as in chunk=1.5,round=6 (docs/settings.md)")
    arguments = parser.parse_args()
    size = job_size()  # (ft)
    ranks = size.data_ranks // size.replicas
    if arguments.samples % ranks:
        parser.error(f"--samples is {arguments.samples}: make it a multiple of a replica's {ranks} ranks")

    torch.manual_seed(0)
    torch.set_num_threads(1)
    device = local_device()  # (ft): a GPU, if there is one
    model = Llama(arguments.width, 4, arguments.depth).to(device)
    shard(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=arguments.lr)
    scheduler = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: 0.5 + 0.5 * math.cos(math.pi * min(1.0, step / arguments.steps))
    )

    def log(update):
        number = update.step - 1  # update.step counts the updates, and steps are numbered from 0
        if job.me.position == 0 and number % 10 == 0:
            line = f"replica {job.me.replica} step {number} loss {update.loss:.4f}"
            print(f"{line} ({update.replicas} trained)\n", end="", flush=True)  # lines must not mix

    job = Trainer(  # (ft)
        model,
        optimizer,
        data=Documents(batch_size=arguments.samples // ranks),
        scheduler=scheduler,
        max_norm=1.0,
        after_update=log,
        save_every=arguments.checkpoint_every,
        audit=arguments.audit,
        config={"timeouts": timeouts(arguments.timeouts)},
    )
    for step in job.steps(until=arguments.steps):  # (ft)
        for documents in step:  # (ft)
            step.backward(loss_of(model, documents, device))  # (ft)
    if arguments.save and job.me.position == 0:
        torch.save([p.detach() for p in local_parameters(model)], f"{arguments.save}.{job.me.replica}")


def local_parameters(model):
    return [param.to_local() if isinstance(param, DTensor) else param for param in model.parameters()]


def timeouts(text):
    """Parse the value of --timeouts."""
    pairs = [part.split("=") for part in text.split(",")] if text else []
    return {name: float(value) for name, value in pairs}


if __name__ == "__main__":
    main()
