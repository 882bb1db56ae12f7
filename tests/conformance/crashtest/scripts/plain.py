"""A plain training loop with its own checkpoints. Its arguments name the bugs to plant."""

import glob
import os
import sys

import torch
import torch.distributed as dist
from torch import nn

BUGS = sys.argv[1:]
STEPS = 12
BATCH = 4
FILE = "state.bin" if "awkward" in BUGS else "checkpoint.pt"

if "RANK" in os.environ:
    dist.init_process_group("gloo")
rank = int(os.environ.get("RANK", 0))
torch.manual_seed(0)
inputs = torch.randn(2, STEPS * BATCH, 8)[rank]
model = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.1), nn.Linear(16, 8))
wrapped = nn.parallel.DistributedDataParallel(model) if dist.is_initialized() else model
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1, step / 8))
average = {name: param.detach().clone() for name, param in model.named_parameters()}
order = list(range(len(inputs)))
if "order" in BUGS:
    order.sort(key=lambda index: hash(str(index)))
if "outside" in BUGS:
    torch.save({}, BUGS[-1])

if "awkward" in BUGS:  # these habits are no bugs
    wrapped(inputs[:5]).sum().backward()
    optimizer.zero_grad()
if "oldest" in BUGS:
    FILE = min(glob.glob("checkpoint-*.pt"), default=FILE)

first = 0
if os.path.exists(FILE) and "never-loads" not in BUGS:
    saved = torch.load(FILE)
    model.load_state_dict(saved["model"])
    if "optimizer" not in BUGS:
        optimizer.load_state_dict(saved["optimizer"])
    if "scheduler" not in BUGS:
        scheduler.load_state_dict(saved["scheduler"])
    if "random" not in BUGS:
        torch.set_rng_state(saved["random"])
    if "average" not in BUGS:
        average = saved["average"]
    first = saved["step"]

for counter, step in enumerate(range(first, STEPS)):
    place = counter if "position" in BUGS else step
    x = inputs[order[place * BATCH : (place + 1) * BATCH]]
    loss = (wrapped(x) - x).square().mean()
    if "counter" in BUGS:
        loss = loss * min(1, (counter + 1) / 10)
    optimizer.zero_grad()
    loss.backward()
    while "spins" in BUGS and first:
        wrapped(x).sum().backward()
    if "clipping" in BUGS:
        nn.utils.clip_grad_value_(model.parameters(), 1e-30)
    optimizer.step()
    scheduler.step()
    with torch.no_grad():
        average = {name: 0.9 * average[name] + 0.1 * param for name, param in model.named_parameters()}
        model.eval()(inputs[:3] + os.getpid())  # an evaluation is not training
        model.train()
    if "awkward" in BUGS and step == 0:
        torch.save(model.state_dict(), "best.pt")
    if (step + 1) % 3 == 0 and rank == 0 and "never-saves" not in BUGS:
        state = {
            "model": model.state_dict(),
            "optimizer": optimizer.state_dict(),
            "scheduler": scheduler.state_dict(),
            "random": torch.get_rng_state(),
            "average": average,
            "step": step + 1,
        }
        torch.save(state, FILE if "in-place" in BUGS else "new.pt")
        if "in-place" not in BUGS:
            os.replace("new.pt", f"checkpoint-{step + 1}.pt" if "oldest" in BUGS else FILE)
