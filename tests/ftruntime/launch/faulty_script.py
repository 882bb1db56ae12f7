"""A Trainer that prints the samples of each step. A file ``fault`` makes it fail once, in the way it says."""

import os
import signal
import time
from pathlib import Path

import torch

from fthsdp import Trainer

torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
loader = torch.utils.data.DataLoader(torch.arange(100_000.0).view(-1, 1), batch_size=2)
optimizer = torch.optim.Adam(model.parameters())
job = Trainer(model, optimizer, loader, save_every=2, config={"timeouts": {"chunk": 5, "round": 15}})
for step in job.steps(until=int(Path("until").read_text())):
    if (order := Path("fault")).exists() and (fault := order.read_text()):
        order.unlink()
        if fault == "killed":
            os.kill(os.getpid(), signal.SIGKILL)
        elif fault == "hang":
            time.sleep(3600)
        raise RuntimeError("a bad batch")
    for x in step:
        print("trains", *x.flatten().int().tolist(), flush=True)
        step.backward(model(x).mean())
    time.sleep(0.3)
