"""The job on which ``mutants.py`` judges the runtime. It is correct, and has the Trainer's defaults."""

import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

from fthsdp import Trainer, Update


class Augmented(Dataset):
    """Rows with noise that shrinks from epoch to epoch."""

    def __init__(self) -> None:
        self.rows = torch.randn(40, 8)
        self.epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: int) -> torch.Tensor:
        return self.rows[index] + torch.randn(8) / (10 + self.epoch)


def count(update: Update) -> None:
    totals["samples"] += update.samples


torch.manual_seed(0)
loader = DataLoader(Augmented(), 4, shuffle=True, num_workers=1, multiprocessing_context="fork")
model = nn.Sequential(nn.Linear(8, 16, bias=False), nn.BatchNorm1d(16), nn.Dropout(0.1), nn.Linear(16, 8))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 20)
totals = {"samples": 0}
job = Trainer(
    model,
    optimizer,
    loader,
    batch="elastic" if "elastic" in sys.argv else None,
    scheduler=scheduler,
    state={"totals": totals},
    after_update=count,
    save_every=4,
)
for step in job.steps(until=16):
    for x in step:
        step.backward((model(x) - x).square().mean())
