"""A small model under FSDP2, as one finds it everywhere: torchrun --nproc-per-node 2 examples/fsdp2.py"""

import random

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn import functional as F

STEPS, SAMPLES = 60, 8  # samples of a rank in a step


class Largest:
    """Sample ``index`` of stream ``stream``: three digits, and the largest of them."""

    def tokens(self, stream, index):
        digits = random.Random(f"{stream}/{index}").choices(range(10), k=3)
        return bytes([*digits, max(digits)])


def loss_of(model, samples):
    tokens = torch.tensor([list(sample) for sample in samples])
    return F.cross_entropy(model(F.one_hot(tokens[:, :3], 10).float()), tokens[:, 3], reduction="sum")


def main():
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.Sequential(nn.Flatten(), nn.Linear(30, 256), nn.ReLU(), nn.Linear(256, 10))
    fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    for number in range(STEPS):
        samples = [Largest().tokens(dist.get_rank(), number * SAMPLES + i) for i in range(SAMPLES)]
        loss = loss_of(model, samples)
        (loss / SAMPLES).backward()
        optimizer.step()
        optimizer.zero_grad()
    unseen = loss_of(model, [Largest().tokens("unseen", i) for i in range(200)])
    print(f"rank {dist.get_rank()}: loss {unseen.item() / 200:.4f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
