"""DiLoCo: each replica takes many steps by itself, and replicas then average how far they have moved.

    fthsdp launch --replicas 2 -- examples/diloco.py

A step of the job is an outer step, and the job's model and optimizer are the outer ones. A microbatch is an
inner step of a private copy. Replicas therefore exchange one gradient for every INNER_STEPS batches.

A restart restores the outer weights, their momentum and the position in the data. It does not restore the
inner optimizer, which differs between replicas and begins anew. A lost replica's unfinished outer step is
not averaged, and its samples are trained later.
"""

import copy

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from fthsdp import Trainer

INNER_STEPS = 8
OUTER_STEPS = 30


def build():
    """Return the outer model, its optimizer and the data."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 24), nn.GELU(), nn.Linear(24, 3))
    inputs = torch.randn(4096, 6)
    loader = DataLoader(TensorDataset(inputs, inputs[:, :3].sin() * inputs[:, 3:]), batch_size=16)
    return model, torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True), loader


class Worker:
    """Holds this replica's copy of ``outer`` and its inner optimizer."""

    def __init__(self, outer):
        self.outer = outer
        self.model = copy.deepcopy(outer)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=3e-3)
        self.moments = copy.deepcopy(self.optimizer.state_dict())  # with which an outer step begins
        self.trained = None  # the outer step whose moments the optimizer holds

    def begin(self, step):
        """Start from the outer weights. A repeated attempt must leave no trace."""
        if self.trained is not None and self.trained < step.number:
            self.moments = copy.deepcopy(self.optimizer.state_dict())
        self.trained = step.number
        self.optimizer.load_state_dict(copy.deepcopy(self.moments))
        self.model.load_state_dict(self.outer.state_dict())

    def inner_step(self, x, y):
        """Return the loss, and a function of the outer weights whose gradient is minus this step's move."""
        before = [param.detach().clone() for param in self.model.parameters()]
        loss = nn.functional.mse_loss(self.model(x), y)
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.step()
        triples = zip(self.outer.parameters(), before, self.model.parameters(), strict=True)
        return loss.detach(), sum((outer * (old - new.detach())).sum() for outer, old, new in triples)


def report(update):
    if update.is_main and update.step % 5 == 0:
        print(f"outer step {update.step}: loss {update.metrics['inner']:.4f}, {update.replicas} replicas")


if __name__ == "__main__":
    model, optimizer, loader = build()
    worker = Worker(model)
    job = Trainer(
        model,
        optimizer,
        loader,
        accumulation=INNER_STEPS,
        metrics=["inner"],
        may_reset=["worker"],
        after_update=report,
        batch="elastic",  # no replica makes an absent one's inner steps
        config={"lr_scaling": "none"},
        warm_up=False,  # no replica could repeat another's step, which depends on its inner optimizer
    )
    for step in job.steps(until=OUTER_STEPS):
        worker.begin(step)
        for x, y in step:
            loss, linear = worker.inner_step(x, y)
            step.backward(linear * INNER_STEPS)  # the job averages microbatches, and moves add up
            step.log(inner=loss)
    if job.is_main:
        torch.save(model.state_dict(), "diloco.pt")
