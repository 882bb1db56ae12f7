"""Trains a model with the shipped Trainer. Each sample has a parameter, so a gradient shows its samples."""

from __future__ import annotations

import numpy as np
import torch
from torch.utils.data import DataLoader, TensorDataset

from ftruntime.driver import Driver, Settings
from ftruntime.train import Job, Trainer, Update
from ftruntime.train.checkpoints.dcp_storage import TorchShelf
from ftruntime.train.execution import Execution

from ..plain_loops import MOMENTUM, RATE, Weights, first_model
from ..probe import BATCH, InjectedError, Probe, ProbedDriver


class Model(torch.nn.Module):
    """The model of ``plain_loops.model_after``, which reports its updates to ``probe``."""

    def __init__(self, probe: Probe) -> None:
        super().__init__()
        self._probe = probe
        self.weights = torch.nn.Parameter(
            torch.tensor(first_model(probe.samples, probe.experiment)).chunk(2)[0]
        )
        self.counts = {"updates": 0}  # state that is no tensor
        self._before: tuple[Weights, list[int]] | None = None

    def forward(self, samples: torch.Tensor) -> torch.Tensor:
        return torch.nn.functional.softplus(self.weights[samples] + self.weights[-1]).mean()

    def values(self) -> Weights:
        return self.weights.detach().numpy().copy()

    def before_update(self, update: Update) -> None:
        if not update.skipped and self.weights.grad is not None:
            self._before = self.values(), np.flatnonzero(self.weights.grad.numpy()[:-1]).tolist()

    def after_update(self, update: Update) -> None:
        """Report the update, and check that ``counts`` has followed the weights through every recovery."""
        before, samples = self._before or (
            self.values(),
            [],
        )  # near the end of the data, a step may have none
        self._before = None
        self.counts["updates"] += 1
        assert self.counts["updates"] == update.step, "state= is not that of the weights"
        self._probe.updated(update.step, before, samples, self.values())


def _trainer(probe: Probe, model: Model) -> Trainer:
    class Probed(Execution):
        def driver(self, settings: Settings, shelf: TorchShelf | None) -> Driver:
            return ProbedDriver(probe, settings, self.trainee, shelf, self.trainee.place)

    Job.execution = Probed
    settings = {"lr_scaling": "none", **probe.settings}
    return Trainer(
        model,
        torch.optim.SGD(model.parameters(), RATE, MOMENTUM),
        DataLoader(TensorDataset(torch.arange(probe.samples)), BATCH, shuffle=True),
        epochs=1,
        state={"counts": model.counts},
        batch=settings.pop("batch", "elastic"),
        save_every=settings.pop("checkpoint_every", 0),
        before_update=model.before_update,
        after_update=model.after_update,
        config=settings,
        audit=True,
    )


def main(probe: Probe) -> None:
    """Train until the launch's last step, or until the data ends."""
    torch.default_generator.manual_seed(0)
    model = Model(probe)
    job = _trainer(probe, model)
    for step in job.steps(probe.until):
        if not step.warm_up:
            probe.begin_step(step.number, model.values())
            if probe.rank.evaluation_s and step.number >= probe.rank.evaluation_step:
                with job.pause():
                    probe.evaluate()
        try:
            probe.compute()
        except InjectedError:
            if probe.rank.fails_perturbed:
                model.weights.data += 0.25  # as SAM leaves them between its two passes
            raise
        for (samples,) in step:
            step.backward(model(samples))
    probe.export(job.step, model.values(), job.is_main)
