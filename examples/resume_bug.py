"""A plain PyTorch script with a common bug: its checkpoint lacks the learning-rate scheduler.

fthsdp crashtest -- examples/resume_bug.py
"""

import os

import torch

torch.manual_seed(0)
model = torch.nn.Linear(16, 1)
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=5)
data = torch.randn(12, 8, 16)
parts = {"model": model, "optimizer": optimizer}  # Add "scheduler": scheduler, and the test passes.

start = 0
if os.path.exists("ckpt.pt"):
    saved = torch.load("ckpt.pt")
    start = saved["step"]
    for name, part in parts.items():
        part.load_state_dict(saved[name])

for step in range(start, 12):
    model(data[step]).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    scheduler.step()
    if step % 4 == 3:
        states = {name: part.state_dict() for name, part in parts.items()}
        torch.save({"step": step + 1, **states}, "ckpt.tmp")
        os.replace("ckpt.tmp", "ckpt.pt")
