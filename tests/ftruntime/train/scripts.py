"""Small training scripts that run in the test's own process, as they do without a launcher."""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from fthsdp import Trainer


def network(*middle):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), *middle, nn.Tanh(), nn.Linear(8, 1))


def loader(samples=64, batch=4):
    inputs = torch.randn(samples, 4, generator=torch.Generator().manual_seed(1))
    return DataLoader(TensorDataset(inputs, inputs.sum(1, keepdim=True)), batch_size=batch)


def loss_of(model, x, y):
    return nn.functional.mse_loss(model(x), y)


def train(model, optimizer, until=3, line=lambda step: None, **settings):
    """Returns the Trainer, and the microbatches of each step. ``line`` ends the body."""
    job, seen = Trainer(model, optimizer, **{"data": loader(), **settings}), []
    for step in job.steps(until):
        batches = []
        for x, y in step:
            step.backward(loss_of(model, x, y))
            batches.append((x, y))
        line(step)
        seen += [] if step.warm_up else [batches]
    return job, seen


class Centred(nn.Module):
    """Assigns a new tensor to one buffer, counts in another, and has a constant with infinities."""

    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(8))
        self.register_buffer("seen", torch.zeros((), dtype=torch.int64), persistent=False)
        self.register_buffer("floor", torch.full((8,), -torch.inf))

    def forward(self, x):
        centred = x.maximum(self.floor) - self.mean
        self.mean = self.mean.lerp(x.detach().mean(0), 0.1)
        self.seen += len(x)
        return centred


class Both(torch.optim.Optimizer):
    """A container whose own state is empty."""

    def __init__(self, parts):
        self.parts = parts
        super().__init__([p for part in parts for group in part.param_groups for p in group["params"]], {})

    def step(self, closure=None):
        for part in self.parts:
            part.step()


def two_optimizers(model):
    matrices, rest = ([p for p in model.parameters() if (p.ndim == 2) == wanted] for wanted in (True, False))
    return [torch.optim.AdamW(matrices, lr=0.02), torch.optim.SGD(rest, lr=0.01, momentum=0.9)]
