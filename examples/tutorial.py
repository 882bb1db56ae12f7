"""Train a small language model on made-up text, and survive whatever dies meanwhile (docs/tutorial.md).

    CUDA_VISIBLE_DEVICES= fthsdp launch --replicas 3 -- examples/tutorial.py --steps 2000

The lines that differ from a plain PyTorch script are marked with (ft).
"""

import argparse

import torch
import torch.nn.functional as F
from faker import Faker
from torch import nn
from torch.utils.data import DataLoader

from fthsdp import Trainer, local_device  # (ft)

LENGTH = 64  # bytes of a sample
WIDTH = 64


def made_up_text():
    """Return rows of bytes. Every replica must make the same, so the generator is seeded."""
    Faker.seed(0)
    text = torch.tensor(list(Faker("en_US").text(200_000).encode()))
    return text.unfold(0, LENGTH + 1, LENGTH)


class ByteModel(nn.Module):
    """Predicts the next byte."""

    def __init__(self):
        super().__init__()
        self.bytes = nn.Embedding(256, WIDTH)
        self.positions = nn.Parameter(torch.zeros(LENGTH, WIDTH))
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 2 * WIDTH, batch_first=True)
        self.layers = nn.TransformerEncoder(layer, 2)
        self.head = nn.Linear(WIDTH, 256)

    def forward(self, rows):
        mask = nn.Transformer.generate_square_subsequent_mask(LENGTH, device=rows.device)
        return self.head(self.layers(self.bytes(rows) + self.positions, mask, is_causal=True))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--audit", action="store_true", help="let fthsdp check compare bits and gradients")
    options = parser.parse_args()

    torch.manual_seed(0)
    torch.set_num_threads(1)
    device = local_device()  # (ft): this rank's GPU, if there is one
    model = ByteModel().to(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    loader = DataLoader(made_up_text(), batch_size=16, shuffle=True)

    def report(update):
        if job.is_main and update.step % 20 == 0:  # (ft): true at one rank of the job
            trained = f"trained by {update.replicas} replicas"
            print(f"step {update.step}: loss {update.loss:.4f}, {trained}", flush=True)

    job = Trainer(model, optimizer, loader, after_update=report, save_every=100, audit=options.audit)  # (ft)
    for step in job.steps(until=options.steps):  # (ft): it also steps the optimizer
        for rows in step:  # (ft)
            rows = rows.to(device)
            loss = F.cross_entropy(model(rows[:, :-1]).flatten(0, 1), rows[:, 1:].flatten())
            step.backward(loss)  # (ft)


if __name__ == "__main__":
    main()
