"""A site with real Trainers in forks. It uses only what every release since 0.11 has."""

import atexit
import dataclasses
import json
import os
import signal
import sys
import time
import types
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import torch
from torch.utils.data import DataLoader

from fthsdp import ConfigError, Trainer
from ftruntime.launch.job import LaunchedJob, Options
from ftruntime.launch.ranks.program import run_main
from tests.ftruntime.forked_jobs import Forked

from .site import entered
from .stories import Outcome

WAYS = ["alone"] * 3 + ["default"]
MOST_EXPERIMENTS = 16
patched = nullcontext


class Site:
    def __init__(self):
        self._experiments = []  # each trains one element of the model

    def run(self, process):
        self._experiments = list(
            dict.fromkeys([*self._experiments, *(one.experiment for one in process.trials)])
        )
        Path("outcomes").write_text("")
        with entered(process):
            if not (child := os.fork()):
                try:
                    os.dup2(os.open("output", os.O_WRONLY | os.O_CREAT | os.O_APPEND), 2)
                    self._script(process) if process.way == "alone" else self._launch(process)
                finally:
                    os._exit(0)
            os.waitpid(child, 0)
        for step, elements, refusal in map(json.loads, Path("outcomes").read_text().splitlines()):
            yield Outcome(step, frozenset(self._experiments[at] for at in elements), refusal)

    def _launch(self, process):
        options = Options(
            tuple(sys.argv), folder=Path(process.folder), checkpoints="volume", tries=1, rest=0.0
        )
        if hasattr(options, "is_default_folder"):
            options = dataclasses.replace(options, is_default_folder=True)
        try:
            LaunchedJob(options, partial(Forked, partial(self._script, process))).run()
        except ConfigError as error:
            _report(0, [], str(error))

    def _script(self, process):
        atexit._clear()
        sys.path.insert(0, os.getcwd())
        sys.dont_write_bytecode = True
        sys.modules["play"] = types.ModuleType("play")
        sys.modules["play"].main = lambda: [self._train(process, trial) for trial in process.trials]
        try:
            run_main(["train.py", *process.arguments])
        except ConfigError as error:
            _report(0, [], str(error))
            sys.excepthook(*sys.exc_info())

    def _train(self, process, trial):
        own = trial.experiment
        torch.manual_seed(trial.seed)
        model = torch.nn.ParameterDict({"steps": torch.zeros(MOST_EXPERIMENTS)})
        optimizer = torch.optim.SGD(model.parameters(), 1.0 + own.rate)
        job = Trainer(model, optimizer, DataLoader(range(99)), save_every=100, job=trial.name)
        first = None
        for step in job.steps(trial.until):
            if first is None and not step.warm_up:
                first = step.number
                _report(first, model["steps"].nonzero().flatten().tolist())
                if trial.fate == "dies":
                    os.kill(os.getppid(), signal.SIGKILL) if process.way != "alone" else None
                    os._exit(1)
            if trial.fate == "breaks" and step.number == trial.until - 1 and not step.warm_up:
                return
            if trial.fate == "saves" and first is not None:
                if step.number == min(first + 1, trial.until - 2):
                    os.kill(os.getpid() if process.way == "alone" else os.getppid(), signal.SIGTERM)
                time.sleep(0.3 * (step.number > first))
            for _ in step:
                step.backward(-model["steps"][self._experiments.index(own)])
        if first is None:
            _report(job.step, model["steps"].nonzero().flatten().tolist())


def _report(step, elements, refusal=""):
    with Path("outcomes").open("a") as file:
        print(json.dumps([step, elements, refusal]), file=file)
