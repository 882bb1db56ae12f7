"""Jobs of ``examples/shrink.py`` in which replica 1 loses GPUs by ``kill -9``, and what they leave behind."""

import contextlib
import json
import os
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch._dynamo  # optimizers import it; ranks are forked
import torch.distributed.checkpoint as dcp
from click.testing import CliRunner
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict
from torch.utils.data import DataLoader, TensorDataset

from examples.shrink import distributed, loss_of, mesh_of, sequences, transformer
from fthsdp import Step, Trainer, Update
from fthsdp.cli import main as command_line
from ftruntime.launch.job import LaunchedJob, Options
from tests.ftruntime.forked_jobs import TIMEOUTS, Forked
from tests.ftruntime.resume.chosen import newest

BATCH, MAX_NORM = 2, 0.3


@dataclass(frozen=True)
class Case:
    """kills:  by replica and life: the rank that dies, and in which step of that life, from 1
    repair:   the GPUs return in this step of a shrunk life that no kill ends; 0: never
    patient:  replicas slow down while one is away, so that few steps suffice on a busy machine
    step_s:   added to each step"""

    mesh: str
    steps: int
    ranks: int = 4
    replicas: int = 3
    accumulation: int = 1
    kills: dict[tuple[int, int], tuple[int, int]] = field(default_factory=dict)
    repair: int = 0
    patient: bool = False
    step_s: float = 0.0
    config: dict[str, Any] = field(default_factory=dict)


class Commit(NamedTuple):
    """A step that one process has applied. ``samples``: those that it trained for it."""

    step: int
    at_s: float
    replica: int
    life: int
    ranks: int
    samples: list[int]


def optimizer_of(model: torch.nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=0.003, eps=1e-6)


def train(case: Case, folder: Path) -> None:
    """Run one rank of the job."""
    model, trained, steps = distributed(transformer(), mesh_of(case.mesh)), defaultdict(list), set()
    optimizer, data = optimizer_of(model), sequences()

    def log(update: Update) -> None:
        samples = trained.pop(update.step - 1, []) if job.layout.counts_samples else []
        commit = Commit(update.step, time.monotonic(), job.me.replica, job.me.life, job.me.ranks, samples)
        with (folder / "commits").open("a") as file:
            file.write(json.dumps(commit) + "\n")

    config = {"timeouts": TIMEOUTS, "compare_every": 1, "stragglers": "ignore", "lr_scaling": "none"}
    job = Trainer(
        model, optimizer, data=DataLoader(TensorDataset(*data.tensors, torch.arange(len(data))), BATCH),
        accumulation=case.accumulation, max_norm=MAX_NORM, after_update=log, save_every=case.steps,
        batch="constant", config=config | case.config, audit=True, within_replica=True,
    )  # fmt: skip
    for step in job.steps(case.steps):
        if not step.warm_up:
            steps.add(step.number)
            disturb(case, folder, job, len(steps))
        for x, y, numbers in step:
            step.backward(loss_of(model, x, y))
            trained[step.number] += [] if step.warm_up else numbers[: step.batch_samples].tolist()
        keep_pace(case, folder, job, step)
    exported = get_state_dict(model, optimizer, options=StateDictOptions(full_state_dict=True))
    if job.me.position == 0:
        torch.save((*exported, job.is_main), folder / f"exported-{job.me.replica}.pt")


def disturb(case: Case, folder: Path, job: Trainer, steps: int) -> None:
    kill = case.kills.get((job.me.replica, job.me.life))
    if kill == (job.me.position, steps):
        os.kill(os.getpid(), signal.SIGKILL)
    if job.me.missing and not kill and steps == case.repair:
        for file in folder.glob("lost-gpus/*"):
            file.unlink(missing_ok=True)


def keep_pace(case: Case, folder: Path, job: Trainer, step: Step) -> None:
    time.sleep(case.step_s)
    if step.warm_up:
        (folder / f"warm-replica-{job.me.replica}-{job.me.life}").touch()
    elif case.patient and job.last_update:
        repaired = job.me.missing and not any(folder.glob("lost-gpus/*"))
        if repaired or job.last_update.replicas < case.replicas:
            time.sleep(1)
        for lives in folder.glob("lives/*.lives"):
            while not (folder / f"warm-{lives.stem}-{int(lives.read_text()) - 1}").exists():
                time.sleep(0.1)


def run(case: Case, folder: Path, script: Callable[[Case, Path], None] = train) -> None:
    """Run a case under the real launcher. If the job fails, exit with the end of its output."""

    def main() -> None:
        try:
            script(case, folder)
        except Exception as error:
            sys.excepthook(type(error), error, error.__traceback__)
            sys.exit(1)

    torch.set_num_threads(1)
    folder.mkdir(parents=True)
    options = Options(
        (__file__,), case.replicas, case.ranks, folder, history=True, rest=0.0, tries=3, on_gpu_loss="shrink"
    )
    with (folder / "output").open("w", buffering=1) as file, contextlib.redirect_stderr(file):
        succeeded = LaunchedJob(options, partial(Forked, main)).run()
    if not succeeded:
        sys.exit((folder / "output").read_text()[-4000:])


def commits(folder: Path) -> list[Commit]:
    return [Commit(*json.loads(line)) for line in (folder / "commits").read_text().splitlines()]


def lives(folder: Path, replica: int = 1) -> list[tuple[int, list[int]]]:
    """Return the ranks and the steps of each life that has trained."""
    steps = defaultdict(set)
    for commit in commits(folder):
        if commit.replica == replica and commit.samples:
            steps[commit.life, commit.ranks].add(commit.step)
    return [(ranks, sorted(steps[life, ranks])) for life, ranks in sorted(steps)]


def samples_by_step(folder: Path) -> list[list[int]]:
    found = defaultdict(list)
    for commit in commits(folder):
        found[commit.step] += commit.samples
    return [sorted(found[step]) for step in sorted(found)]


def plain(samples: list[list[int]]) -> dict[str, torch.Tensor]:
    """The parameters after these steps in one process, without fthsdp."""
    model, data = transformer(), sequences()
    optimizer = optimizer_of(model)
    for numbers in samples:
        optimizer.zero_grad()
        loss_of(model, *data[numbers]).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)
        optimizer.step()
    return model.state_dict()


def saved(folder: Path) -> dict[str, torch.Tensor]:
    """The parameters in the last checkpoint, as torch alone reads them."""
    found = transformer().state_dict()
    dcp.load({"model": found}, checkpoint_id=newest(folder / "checkpoints"), no_dist=True)
    return found


def difference(one: dict[str, torch.Tensor], other: dict[str, torch.Tensor]) -> float:
    return max((one[name] - other[name]).abs().max().item() for name in one)


def checked(folder: Path) -> dict[str, Any]:
    """The report of ``fthsdp check``, which compares the digests of all states at each commit."""
    result = CliRunner().invoke(command_line, ["check", "--json", str(folder)])
    assert result.exit_code == 0, result.output
    return dict(json.loads(result.stdout))
