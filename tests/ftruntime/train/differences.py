"""A running job of which one replica is restarted with a difference, which is a real edit of a file."""

import contextlib
import os
import random
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from tests.processes import ROOT, Processes

SCRIPT = """
import json, os, sys, time
import torch
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard
from torch.nn import functional as F
import fthsdp, kernels, recipe

settings = json.load(open(sys.argv[1]))
replica = int(os.environ["FTHSDP_REPLICA"])
host = open(f"host-{replica}").read()  # what is wrong with this replica's machine
mesh = fthsdp.replica_mesh()
torch.manual_seed(0)
model = recipe.Model(settings["dropout"])
if mesh.size() > 1:
    fully_shard(model, mesh=mesh, shard_placement_fn=lambda param: Shard(0))
noise = torch.Generator().manual_seed(os.getpid())
model.hidden.register_forward_hook(lambda module, inputs, output: kernels.on(host, output, noise))
updates = []  # the script wrongly says that a restart may reset this


def after_update(update):
    updates.append(update.step)
    if update.is_main:
        os.write(1, f"@step {update.step} {update.replicas}\\n".encode())


data = torch.utils.data.DataLoader(fthsdp.TokenFile(f"tokens-{replica}.bin", 8), 2, sampler=None)
optimizer = torch.optim.AdamW(model.parameters(), 0.001)
config = settings.get("config", {})
options = {"config": config, "may_reset": ["noise", "updates"]}
job = fthsdp.Trainer(model, optimizer, data, accumulation=2, after_update=after_update, **options)
os.write(1, f"@pid {replica} {os.getpid()}\\n".encode())
for step in job.steps(settings.get("until", 10**6)):
    scale = 1 / (1 + len(updates)) if os.path.exists("curriculum") else 1
    for x, y in step:
        time.sleep(0.04)
        with torch.autocast("cpu", enabled=settings["bfloat16"]):
            loss = recipe.loss(model(x), y)
        step.backward(loss * scale, weight=y.numel())
        if step.warm_up:
            os.write(1, f"@discarded {replica} {step.number}\\n".encode())
"""
RECIPE = """
import torch
from torch import nn
from torch.nn import functional as F
import kernels

class Model(nn.Module):
    def __init__(self, dropout):
        super().__init__()
        self.embed = nn.Embedding(16, 16)
        self.hidden = nn.Linear(16, 16)
        self.drop = nn.Dropout(dropout)
        self.out = nn.Linear(16, 16)
        self.temperature = 1.0

    def forward(self, x):
        x = self.embed(x)
        x = x + self.drop(F.gelu(self.hidden(kernels.norm(x))))
        return self.out(x) / self.temperature

def loss(logits, y):
    return F.cross_entropy(logits.flatten(0, 1), y.flatten(), label_smoothing=0.0)
"""
KERNELS = """
import torch
__version__ = "1.0"
EPSILON = 1e-5

def norm(x):
    return x * (x.square().mean(-1, keepdim=True) + EPSILON).rsqrt()

def on(host, y, noise):
    drawn = torch.randn(y.shape, generator=noise).to(y.dtype)
    if host == "wrong backward":
        y.register_hook(lambda gradient: gradient * 1.01)
    size = {"flaky": 2.0, "last bits": torch.finfo(y.dtype).eps}.get(host, 0)
    return y * (1 + size * drawn)
"""


def tokens(seed: int) -> str:
    return "".join(chr(token) + "\0" for token in random.Random(seed).choices(range(16), k=8001))


FILES = {
    "train.py": SCRIPT,
    "recipe.py": RECIPE,
    "site-packages/kernels.py": KERNELS,
    "settings.json": '{"dropout": 0.1, "bfloat16": false}',
    **{f"tokens-{replica}.bin": tokens(1) for replica in range(3)},  # each host has a copy
    **{f"host-{replica}": "" for replica in range(3)},
}


class Difference(NamedTuple):
    """An edit of ``file`` from ``old`` to ``new``. It is refused with the words ``named``, if any."""

    title: str
    file: str
    old: str
    new: str
    named: str = ""


EDITED = "recipe.py has changed"
MOVED = "embed.weight is float32[16, 16] cut along 1"
HOST = "its host computes wrongly"

DIFFERENCES = [
    Difference("the loss, in an imported module", "recipe.py", "smoothing=0.0", "smoothing=0.01", EDITED),
    Difference("the placement of shards", "train.py", "Shard(0)", "Shard(param.ndim - 1)", MOVED),
    Difference("an activation", "recipe.py", "F.gelu", "F.silu", EDITED),
    Difference("a constant of the model", "recipe.py", "temperature = 1.0", "temperature = 1.01", EDITED),
    Difference("only the backward pass", "recipe.py", "kernels.norm(x)", "kernels.norm(x.detach())", EDITED),
    Difference("the weight of the loss", "train.py", "y.numel()", "len(y)", "train.py has changed"),
    Difference("the targets", "train.py", "model(x), y)", "model(x), x)", "train.py has changed"),
    Difference("evaluation mode", "train.py", "updates = []", "model.eval(); updates = []", "train.py has"),
    Difference("dropout, in a file of settings", "settings.json", "0.1", "0.2", "settings.json has changed"),
    Difference("bfloat16 for float32", "settings.json", "false", "true", "settings.json has changed"),
    Difference("the token file, at the same size", "tokens-1.bin", tokens(1), tokens(2), "has other content"),
    Difference("the order of the samples", "train.py", "sampler=None", "shuffle=True", "order or seed"),
    Difference(
        "a hook of the update",
        "train.py",
        "    updates.append(",
        "    model.out.weight.detach().mul_(0.99999)\n    updates.append(",
        "lead to another state",
    ),
    Difference("the rate", "train.py", "0.001", "0.002", "the optimizer's lr from 0.001 to 0.002"),
    Difference(
        "a library",
        "site-packages/kernels.py",
        '1.0"\nEPSILON = 1e-5',
        '1.1"\nEPSILON = 0.1',
        "kernels is 1.1",
    ),
    Difference("a host whose backward pass is 1% off", "host-1", "", "wrong backward", HOST),
    Difference("a host that computes at random", "host-1", "", "flaky", HOST),
    Difference("a counter that is in no state", "curriculum", "", "on"),
    Difference("a new log line", "recipe.py", "def loss", "print('hello')\ndef loss"),
    Difference("the same sum in another order", "recipe.py", "x + self.drop(", "2 * x - x + self.drop("),
    Difference("noise in the last bits", "host-1", "", "last bits"),
    Difference("nothing", "host-1", "", ""),
]


def write_files(folder: Path, files: dict[str, str]) -> None:
    (folder / "site-packages").mkdir(parents=True, exist_ok=True)
    for name, text in (FILES | files).items():
        (folder / name).write_text(text)


def variables(folder: Path) -> dict[str, str]:
    path = os.pathsep.join([str(folder / "site-packages"), str(ROOT)])
    return os.environ | {"PYTHONDONTWRITEBYTECODE": "1", "OMP_NUM_THREADS": "1", "PYTHONPATH": path}


class Job(Processes):
    """A job in ``folder``, whose ``files`` replace those of ``FILES``."""

    def __init__(
        self, folder: Path, replicas: int = 2, ranks: int = 2, files: dict[str, str] | None = None
    ) -> None:
        super().__init__(folder, **variables(folder))
        write_files(folder, files or {})
        self._is_refused = False
        shape = ["--replicas", str(replicas), "--ranks", str(ranks), "--tries", "1"]
        self.fthsdp("launch", *shape, "--", "train.py", "settings.json")

    def said(self, since: int = 0) -> str:
        return self.output[since:]

    def diagnosis(self) -> str:
        return re.sub(r"@.*\n", "", self.output)[-4000:]

    def restart(self, difference: Difference) -> str:
        """Restart replica 1 with ``difference``, and return its refusal, or "" once it trains again."""
        with self._edited(difference):
            since = len(self.said())
            if self._is_refused:
                self.tell("revive", "--replica", "1")
            else:
                os.kill(int(re.findall(r"@pid 1 (\d+)", self.said())[-1]), signal.SIGKILL)
            is_back = re.compile(r"@pid 1 .*@step \d+ 2\n", re.DOTALL)
            self.runs_until(lambda: is_back.search(self.said(since)) or ": not restarted" in self.said(since))
        self._is_refused = not is_back.search(self.said(since))
        refusal = re.search(r"(?m)(?:\] rank .* is not admitted|^\w+Error): (.*)", self.said(since))
        return refusal[1] if refusal and self._is_refused else "is away" * self._is_refused

    @contextlib.contextmanager
    def _edited(self, difference: Difference) -> Iterator[None]:
        file = self.folder / difference.file
        before = FILES.get(difference.file) if not file.exists() else file.read_bytes().decode()
        assert difference.old in (before or "")
        file.write_text((before or "").replace(difference.old, difference.new, 1))
        try:
            yield
        finally:
            if before is None:
                file.unlink()
            else:
                file.write_text(before)

    def tell(self, *words: str) -> None:
        command = [sys.executable, "-m", "fthsdp", "tell", str(self.folder / "run"), *words]
        subprocess.run(command, check=True, capture_output=True)
