"""One model, trained by a Trainer or, with the argument "plain", by a plain loop. Others plant bugs."""

import sys

import torch
from torch import nn
from torch.utils.data import DataLoader

from fthsdp import Trainer

BUGS = sys.argv[1:]
STEPS = 16

torch.manual_seed(0)
loader = DataLoader(torch.randn(200, 8), 4, shuffle=True)
model = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.1), nn.Linear(16, 8))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)

if "plain" in BUGS:
    for number, x in zip(range(1, 2 * STEPS + 1), loader, strict=False):
        ((model(x) - x).square().mean() / 2).backward()
        if number % 2 == 0:
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
            optimizer.zero_grad()
    sys.exit()

max_norm = 0.0 if "no-clipping" in BUGS else 0.1
batch = "elastic" if "elastic" in BUGS else "constant"
# A replica that returned a step late would count differently, and the bug would show in another step.
config = {"min_replicas": 2} if "counter" in BUGS else {}
options = {"batch": batch, "config": config, "may_reset": ["counter"]}  # the crash test must find that one
job = Trainer(model, optimizer, data=loader, max_norm=max_norm, save_every=4, **options)
counter = 0
for step in job.steps(until=STEPS):
    counter += not step.warm_up
    for x in step:
        loss = (model(x) - x).square().mean()
        step.backward(loss * min(1, counter / 10) if "counter" in BUGS else loss)
if "export" in BUGS and job.is_main:
    torch.save(model.state_dict(), "final.pt")
