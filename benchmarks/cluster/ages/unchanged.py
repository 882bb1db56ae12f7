"""A torchrun script that saves every second step, keeps three files, and resumes from its argument."""

import itertools
import sys
from pathlib import Path

import probe
import torch

if __name__ == "__main__":
    model, start = torch.nn.Linear(4, 1), 0
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    if sys.argv[1:]:
        start, weights = torch.load(sys.argv[1])
        model.load_state_dict(weights)
    for step in itertools.count(start):
        probe.step(step)
        probe.count_read()
        model(torch.randn(4, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % 2:
            torch.save((step + 1, model.state_dict()), f"saved-{step + 1}.pt")
            Path(f"saved-{step - 5}.pt").unlink(missing_ok=True)
