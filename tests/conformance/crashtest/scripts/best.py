"""A Trainer's script that keeps its best weights. With "forgets", a restart resets their loss."""

import os
import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader

from fthsdp import Trainer

VALIDATION = {2: 0.5, 4: 0.1, 6: 0.3, 8: 0.4, 10: 0.2}  # by step
record = Path(f"loss-{os.getpid()}.txt" if "forgets" in sys.argv else "loss.txt")

torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5)
job = Trainer(model, optimizer, DataLoader(torch.randn(256, 8), 4), save_every=2)
for step in job.steps(until=12):
    if step.due(every=2) and (loss := VALIDATION.get(step.number)):
        if not record.exists() or loss < float(record.read_text()):
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, "best.tmp")
            os.replace("best.tmp", "best.pt")
            record.write_text(str(loss))
    for x in step:
        step.backward((model(x) - x).square().mean())
if job.is_main:
    torch.save(model.state_dict(), "last.pt")
