"""A plain loop with the habits of public trainers. Its arguments choose them, and plant bugs."""

import argparse
import copy
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import torch
from torch import nn

parser = argparse.ArgumentParser()
parser.add_argument("habits", nargs="*")
parser.add_argument("--from-step", type=int)
parser.add_argument("--forget", default="")
given = parser.parse_args()
HABITS = given.habits
STEPS = 12
FOLDER = Path.home() / ".cache/habits/checkpoints" if "cache" in HABITS else Path("checkpoints")
FOLDER.mkdir(parents=True, exist_ok=True)

# Only the data has a seed of its own.
inputs = torch.randn(STEPS + 3, 6, 8, generator=torch.Generator().manual_seed(0))
models = [nn.Sequential(nn.Linear(8, 8), nn.Dropout(0.1), nn.BatchNorm1d(8)) for _ in range(2)]
optimizers = [torch.optim.AdamW(model.parameters(), 0.01) for model in models]
schedule = torch.optim.lr_scheduler.StepLR(optimizers[0], step_size=5000)
scaler = torch.amp.GradScaler("cpu")
PARTS = {"schedule": schedule, "scaler": scaler}
PARTS |= {f"model {n}": one for n, one in enumerate(models)}
PARTS |= {f"optimizer {n}": one for n, one in enumerate(optimizers)}
pool = ThreadPoolExecutor(1)


def train(index, turns):
    for turn in turns:
        np.random.rand()
        loss = (models[turn](inputs[index]) - inputs[index]).square().mean()
        if "rounding" in HABITS:
            loss = loss * (1 + 1e-4 * random.SystemRandom().uniform(-1, 1))
        scaler.scale(loss).backward()
        scaler.step(optimizers[turn])
        scaler.update()
        optimizers[turn].zero_grad()


def state():
    found = {name: part.state_dict() for name, part in PARTS.items()}
    return copy.deepcopy(found | {"torch": torch.get_rng_state(), "numpy": np.random.get_state()})


def load(saved):
    setters = {name: part.load_state_dict for name, part in PARTS.items()}
    for name, setter in (setters | {"torch": torch.set_rng_state, "numpy": np.random.set_state}).items():
        if name not in given.forget.split(","):
            setter(saved[name])


def write(content, step):
    if "early-marker" in HABITS:
        (FOLDER / "new.txt").write_text(str(step))
        (FOLDER / "new.txt").replace(FOLDER / "latest.txt")
    torch.save(content, FOLDER / "new.pt")
    (FOLDER / "new.pt").replace(FOLDER / f"step-{step}.pt")
    if "early-marker" not in HABITS:
        (FOLDER / "new.txt").write_text(str(step))
        (FOLDER / "new.txt").replace(FOLDER / "latest.txt")


first = given.from_step or 0
if "on-request" not in HABITS and (FOLDER / "latest.txt").exists():
    first = int((FOLDER / "latest.txt").read_text())
beginning = torch.load(FOLDER / f"step-{first}.pt", weights_only=False) if first else state()
if "warm-up" in HABITS:
    for index in range(STEPS, STEPS + 3):
        train(index, [0])
if first or "warm-up" in HABITS:
    load(beginning)

for step in range(first, STEPS):
    train(step, [1, 0] if "turns" in HABITS and step % 3 == 1 else [0])
    schedule.step()
    if (step + 1) % 4 == 0 and "thread" in HABITS:
        threading.Thread(target=write, args=(state(), step + 1)).start()
    elif (step + 1) % 4 == 0 and "pool" in HABITS:
        pool.submit(write, state(), step + 1)
    elif (step + 1) % 4 == 0:
        write(state(), step + 1)
if "export-once" in HABITS and first < STEPS:
    torch.save(models[0].state_dict(), "final.pt")
