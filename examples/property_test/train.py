"""The script that test_faults.py tests. Put your own in its place, with a small model and frequent saves."""

import torch
from torch import nn
from torch.utils.data import DataLoader

from fthsdp import Trainer, local_device

device = local_device()
torch.manual_seed(0)
loader = DataLoader(torch.randn(64, 8), batch_size=4, shuffle=True)  # so that epochs end within the test
model = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 8)).to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=4)

job = Trainer(model, optimizer, loader, scheduler=scheduler, save_every=2)
for step in job.steps(until=12):
    for x in step:
        step.backward((model(x) - x).square().mean())
