"""fsdp2.py that survives: fthsdp launch --replicas 2 --ranks 2 -- examples/fsdp2_ft.py"""

import random

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn import functional as F

from fthsdp import Trainer, local_device, replica_mesh

STEPS, SAMPLES = 60, 8  # samples of a rank in a step


class Largest:
    """Sample ``index`` of stream ``stream``: three digits, and the largest of them."""

    batch_size = SAMPLES

    def tokens(self, stream, index):
        digits = random.Random(f"{stream}/{index}").choices(range(10), k=3)
        return bytes([*digits, max(digits)])


def loss_of(model, samples):
    tokens = torch.tensor([list(sample) for sample in samples], device=local_device())
    return F.cross_entropy(model(F.one_hot(tokens[:, :3], 10).float()), tokens[:, 3], reduction="sum")


def main():
    replica_mesh()
    torch.manual_seed(0)
    model = nn.Sequential(nn.Flatten(), nn.Linear(30, 256), nn.ReLU(), nn.Linear(256, 10))
    fully_shard(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    trainer = Trainer(model, optimizer, Largest())
    for step in trainer.steps(until=STEPS):
        for samples in step:
            step.backward(loss_of(model, samples) / SAMPLES)
    unseen = loss_of(model, [Largest().tokens("unseen", i) for i in range(200)])
    print(f"rank {dist.get_rank()}: loss {unseen.item() / 200:.4f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
