"""Kills one replica of scripts with awkward habits, and notes whether its first restart trains again.

    python -m benchmarks.training.habits [--shape 3x1] [HABIT...]

The jobs run under the real launcher and store, with ranks forked from this process.
"""

import argparse
import collections
import copy
import gc
import importlib
import itertools
import json
import os
import random
import re
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch._dynamo  # optimizers import it
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, Dataset

from fthsdp import Trainer, replica_mesh
from tests.ftruntime.forked_jobs import run_job

KILLED_AT = 12
LATE = 6  # the step at which late habits begin
PATIENCE_STEPS = 400
SHAPES = ("2x1", "3x1", "2x2")
Loss = Callable[[Tensor, int], Tensor]  # of a batch and the step's number
HABITS: dict[str, Callable[[Script], Loss]] = {}


class Script:
    """The parts of a denoiser's training script, which a habit may change before it returns its loss."""

    def __init__(self) -> None:
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(8, 16), nn.GELU(), nn.Dropout(0.1), nn.Linear(16, 8))
        self.data: Any = torch.randn(512, 6, 8)
        self.loader: dict[str, Any] = {}
        self.trainer: dict[str, Any] = {}
        self.replica = int(os.environ["FTHSDP_REPLICA"])

    def loss(self, x: Tensor, step: int = 0) -> Tensor:
        return mse_loss(self.model(x), x)


def habit(function: Callable[[Script], Loss]) -> None:
    HABITS[function.__name__] = function


@habit
def late_mixup(s: Script) -> Loss:
    """Mixup from an unseeded NumPy generator begins after some steps."""
    draws = np.random.default_rng()
    return lambda x, step: s.loss(x.lerp(x.flip(0), draws.beta(1, 1)) if step >= LATE else x)


@habit
def rare_condition_dropout(s: Script) -> Loss:
    """A seeded generator of its own drops half of the input in every fifth batch on average."""
    draws = random.Random(0)
    return lambda x, step: s.loss(x * (torch.arange(8) < 4) if draws.random() < 0.2 else x)


@habit
def sticky_input_size(s: Script) -> Loss:
    """The input length is drawn anew in every fifth step, and kept in a variable."""
    sizes = [6]

    def loss(x: Tensor, step: int) -> Tensor:
        if step % 5 == 4:
            sizes.append(random.randint(2, 5))
        return s.loss(x[:, : sizes[-1]])

    return loss


@habit
def loss_aware_noise_levels(s: Script) -> Loss:
    """Noise levels are drawn by their recent losses, once each level has one."""
    history: dict[int, float] = {}

    def loss(x: Tensor, step: int) -> Tensor:
        weights = [history[level] ** 4 for level in range(3)] if len(history) == 3 else None
        (level,) = random.choices(range(3), weights)
        value = s.loss(x + level * torch.randn_like(x))
        history[level] = value.item()
        return value

    return loss


@habit
def unlabelled_loader(s: Script) -> Loss:
    """A second, cycled loader feeds a term whose weight ramps up from zero."""
    second = itertools.cycle(DataLoader(torch.randn(64, 6, 8), 4, shuffle=True))
    return lambda x, step: s.loss(torch.cat([x, next(second) * min(step / LATE, 1)]))


@habit
def running_normaliser(s: Script) -> Loss:
    """The loss is divided by its running mean, a Python float."""
    means = [1.0]

    def loss(x: Tensor, step: int) -> Tensor:
        value = s.loss(x)
        means.append(0.99 * means.pop() + 0.01 * value.item())
        return value / means[0]

    return loss


@habit
def spike_damping(s: Script) -> Loss:
    """A loss above the median of a full window is scaled down."""
    window: collections.deque[float] = collections.deque(maxlen=LATE)

    def loss(x: Tensor, step: int) -> Tensor:
        value = s.loss(x)
        window.append(value.item())
        return value * (0.1 if len(window) == LATE and window[-1] > np.median(window) else 1)

    return loss


@habit
def replay_pool(s: Script) -> Loss:
    """Old batches are replayed from a pool of arrays once it is full."""
    pool: collections.deque[Any] = collections.deque(maxlen=LATE)

    def loss(x: Tensor, step: int) -> Tensor:
        pool.append(x.numpy().copy())
        return s.loss(torch.cat([x, torch.from_numpy(random.choice(pool))]) if len(pool) == LATE else x)

    return loss


@habit
def lazy_regulariser(s: Script) -> Loss:
    """A penalty applies in every fourth call, by the script's own counter."""
    calls = itertools.count(1)
    return lambda x, step: s.loss(x) + (s.model(x).abs().mean() if next(calls) % 4 == 0 else 0)


@habit
def schedule_by_clock(s: Script) -> Loss:
    """A loss weight follows the wall time since the first step."""
    times: list[float] = []

    def loss(x: Tensor, step: int) -> Tensor:
        times.extend([time.monotonic()] if step else [])
        return s.loss(x) / (1 + times[-1] - times[0] if times else 1)

    return loss


@habit
def generator_for_each_replica(s: Script) -> Loss:
    """Each step seeds a generator with the replica's number."""
    draws = torch.Generator()
    return lambda x, step: s.loss(
        x + torch.randn(x.shape, generator=draws.manual_seed(step + 99 * s.replica))
    )


@habit
def quasi_random_noise(s: Script) -> Loss:
    """Noise levels come from a Sobol sequence that is scrambled by the process id."""
    sobol = torch.quasirandom.SobolEngine(1, scramble=True, seed=os.getpid())
    return lambda x, step: s.loss(x + sobol.draw(len(x))[..., None] * torch.randn_like(x))


@habit
def unseeded_weights(s: Script) -> Loss:
    """The weights and a buffer of random features have no seed."""
    torch.seed()
    nn.init.normal_(s.model[0].weight, std=0.3)
    s.model.register_buffer("phases", torch.randn(8), persistent=False)
    return lambda x, step: s.loss((x + s.model.phases).sin())


@habit
def zero_head_in_bfloat16(s: Script) -> Loss:
    """The last layer starts at zero, under autocast, with a learning rate that starts at zero."""
    nn.init.zeros_(s.model[-1].weight)
    s.trainer.update(lr=lambda step: 1e-3 * min(step / LATE, 1), accumulation=2, max_norm=1.0)
    return torch.autocast("cpu")(s.loss)


@habit
def batch_norm_frozen_later(s: Script) -> Loss:
    """Batch norm is put into evaluation mode at exactly one step, which a restart misses."""
    s.model.insert(1, nn.BatchNorm1d(6))

    def loss(x: Tensor, step: int) -> Tensor:
        if step == LATE:
            s.model[1].eval()
        return s.loss(x)

    return loss


@habit
def teacher_with_annealed_weight(s: Script) -> Loss:
    """A hook sets the weight of a frozen teacher's term from the step."""
    teacher = copy.deepcopy(s.model).requires_grad_(False).eval()
    weights = {"teacher": 1.0}
    s.trainer["after_update"] = lambda update: weights.update(teacher=1 / (1 + update.step))
    return lambda x, step: mse_loss(s.model(x), x + weights["teacher"] * teacher(x))


@habit
def metrics_file_in_arguments(s: Script) -> Loss:
    """The main rank rewrites the file of `--metrics out.json` in each update. Noise begins late."""
    sys.argv[1:] = ["--metrics", "out.json"]
    os.system("touch out.json")  # as an earlier experiment has left it
    s.trainer["after_update"] = lambda update: (
        update.is_main and Path("out.json").write_text(json.dumps(update))
    )
    return HABITS["late_mixup"](s)


@habit
def generated_module(s: Script) -> Loss:
    """Each start writes and imports a module with its time. Noise begins late."""
    Path(f"draft-{os.getpid()}").write_text(f"STARTED = {time.time()}\n")
    os.replace(f"draft-{os.getpid()}", "build_info.py")
    sys.path.insert(0, os.getcwd())
    importlib.import_module("build_info")
    return HABITS["late_mixup"](s)


class Jittered(Dataset):
    def __init__(self, rows: Tensor) -> None:
        self._rows = rows
        self._draws = np.random.default_rng()

    def __len__(self) -> int:
        return len(self._rows)

    def __getitem__(self, index: int) -> Tensor:
        return self._rows[index] * self._draws.uniform(0.5, 1.5)


@habit
def augmentation_in_workers(s: Script) -> Loss:
    """A worker augments with the dataset's own unseeded generator."""
    s.data = Jittered(s.data)
    s.loader.update(num_workers=1, shuffle=True)
    return s.loss


@habit
def synthetic_data(s: Script) -> Loss:
    """The rows are random and unseeded, which `same_data` accepts."""
    torch.seed()
    s.data = torch.randn(512, 6, 8)
    s.trainer["config"] = {"same_data": False}
    return s.loss


def train(name: str, folder: Path) -> None:
    """Run one rank. The job ends when the restart has trained three steps, or has had its time."""
    os.chdir(folder)
    script = Script()
    loss = HABITS[name](script)
    if os.environ["WORLD_SIZE"] != "1":
        fully_shard(script.model, mesh=replica_mesh())
    optimizer = torch.optim.AdamW(script.model.parameters(), 1e-3)
    # Most habits carry a value that a new job refuses. Admission must let them return once it is declared.
    options = {"may_reset": ["*"], "within_replica": True, **script.trainer}
    job = Trainer(script.model, optimizer, DataLoader(script.data, 4, **script.loader), **options)
    trained = 0
    for step in job.steps(PATIENCE_STEPS):
        if (job.me.replica, job.me.position, job.me.life) == (1, 0, 0) and step.number >= KILLED_AT:
            os.kill(os.getpid(), signal.SIGKILL)
        for x in step:
            step.backward(loss(x, step.number))
        trained += step.first_attempt
        if job.me.life and trained == 3:
            Path("returned").touch()
            job.stop()
        time.sleep(0.1 * (step.number > KILLED_AT))


def outcome(name: str, shape: str) -> str:
    """Run one job, and return "returns", perhaps with a remark, or "**fails**"."""
    replicas, ranks = map(int, shape.split("x"))
    with tempfile.TemporaryDirectory() as parent:
        folder = Path(parent, "job")
        try:
            restarts = run_job(partial(train, name, folder), ranks, folder, replicas=replicas)
        except SystemExit:
            restarts = 0
        output = (folder / "output").read_text()
        if restarts != 1 or not (folder / "returned").exists():
            print(output[-3000:], file=sys.stderr)
            return "**fails**"
    return "returns, untested" if re.search("computes other gradients|without a test", output) else "returns"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("habits", nargs="*", metavar="HABIT", help=", ".join(HABITS))
    parser.add_argument("--shape", action="append", choices=SHAPES, help="replicas x ranks")
    options = parser.parse_args()
    if unknown := set(options.habits) - set(HABITS):
        parser.error(f"there is no habit {min(unknown)}: see --help")
    shapes = options.shape or SHAPES
    torch.set_num_threads(1)
    gc.freeze()
    rows = []
    for name in options.habits or HABITS:
        rows.append(f"| {HABITS[name].__doc__} | {' | '.join(outcome(name, shape) for shape in shapes)} |")
        print(rows[-1], flush=True)
    sys.exit(any("**fails**" in row for row in rows))


if __name__ == "__main__":
    main()
