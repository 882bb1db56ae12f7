"""A transformer whose replica trains on when it loses a GPU (docs/cluster.md).

    fthsdp launch --replicas 2 --ranks 4 --on-gpu-loss shrink -- examples/shrink.py --mesh tp=-1

``kill -9`` a rank, and its replica returns with three. Empty run/lost-gpus, and it has four again.
The script only has to fit both: -1 in its mesh, 12 heads, and a batch size that is fixed for a rank.
"""

import argparse
import os

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

from fthsdp import Trainer, replica_mesh

VOCABULARY, LENGTH, WIDTH, HEAD_SIZE = 17, 8, 22, 4


class Block(nn.Module):
    def __init__(self, heads):
        super().__init__()
        self.heads, self.norm, inner = heads, nn.LayerNorm(WIDTH), heads * HEAD_SIZE
        self.query, self.key, self.value, self.up = (nn.Linear(WIDTH, inner, bias=False) for _ in range(4))
        self.out, self.down = nn.Linear(inner, WIDTH), nn.Linear(inner, WIDTH)

    def split(self, x):
        """Into as many heads as this rank has."""
        return x.unflatten(-1, (-1, HEAD_SIZE)).transpose(1, 2)

    def forward(self, x):
        normed = self.norm(x)
        q, k, v = (self.split(linear(normed)) for linear in (self.query, self.key, self.value))
        attended = F.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2)
        return x + self.out(attended) + self.down(F.gelu(self.up(normed)))


def transformer(heads=12):
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Embedding(VOCABULARY, WIDTH), Block(heads), nn.Linear(WIDTH, VOCABULARY, bias=False)
    )


def mesh_of(text):
    return replica_mesh(**{name: int(size) for name, size in (dim.split("=") for dim in text.split(","))})


def distributed(model, mesh):
    """Tensor parallelism along ``tp``, and FSDP along the other dimensions."""
    model.to(mesh.device_type)
    if "tp" in mesh.mesh_dim_names:
        plan = {name: ColwiseParallel() for name in ("query", "key", "value", "up")}
        parallelize_module(model[1], mesh["tp"], plan | {"out": RowwiseParallel(), "down": RowwiseParallel()})
    if others := tuple(name for name in mesh.mesh_dim_names if name != "tp"):
        for module in (model[1], model):
            fully_shard(module, mesh=mesh[others])
    return model


def sequences(count=20_000):
    """Each counts up from a random token by a random stride."""
    first, stride = torch.randint(VOCABULARY, (2, count, 1), generator=torch.Generator().manual_seed(1))
    tokens = (first + stride * torch.arange(LENGTH + 1)) % VOCABULARY
    return TensorDataset(tokens[:, :-1], tokens[:, 1:])


def loss_of(model, x, y):
    return F.cross_entropy(model(x).flatten(0, 1), y.flatten())


def log(update):
    if update.is_main and update.step % 10 == 0:
        print(f"step {update.step}: loss {update.loss:.3f}, {update.samples} samples", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--mesh", default="dp=-1", choices=("dp=-1", "tp=-1", "dp=-1,tp=2"))
    parser.add_argument("--steps", type=int, default=1000)
    arguments = parser.parse_args()
    mesh = mesh_of(arguments.mesh)
    model = distributed(transformer(), mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.003, foreach=False)  # not all are DTensors
    job = Trainer(model, optimizer, data=DataLoader(sequences(), 4), accumulation=4, after_update=log)
    print(
        f"rank {job.me.position} of {job.me.ranks} in replica {job.me.replica}: pid {os.getpid()}", flush=True
    )
    for step in job.steps(until=arguments.steps):
        for x, y in step:
            step.backward(loss_of(model, x, y))


if __name__ == "__main__":
    main()
