"""A mean in a pipeline's own loss function is refused, and no loss that fits its weight is."""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

from fthsdp import Trainer
from ftruntime.train.loop.pipeline_loss import Losses

LABELS = torch.tensor([0, 1, 2, 1])


def each(out, y):
    return cross_entropy(out, y, reduction="none")


# With the weight of one microbatch.
WRONG = {
    "default reduction": (lambda out, y: cross_entropy(out, y), 4),
    "along a dimension": (lambda out, y: each(out, y).mean(0), 4),
    "of sums within samples": (lambda out, y: out.square().sum(1).mean(), 4),
    "cast": (lambda out, y: each(out, y).mean().double(), 4),
    "label smoothing": (lambda out, y: cross_entropy(out, y, label_smoothing=0.1), 4),
    "z loss": (lambda out, y: cross_entropy(out, y) + 1e-4 * out.logsumexp(1).square().mean(), 4),
    "divided by microbatches": (lambda out, y: cross_entropy(out, y) / 2, 4),
    "divided by labels": (lambda out, y: each(out, y).sum() / y.numel(), 4),
    "masked": (lambda out, y: (each(out, y) * (y > 0)).sum() / (y > 0).sum(), 3),
}
RIGHT = {
    "sum": (lambda out, y: cross_entropy(out, y, reduction="sum", label_smoothing=0.1), 4),
    "mean times labels": (lambda out, y: cross_entropy(out, y) * y.numel(), 4),
    "count times mean": (lambda out, y: (y >= 0).sum() * cross_entropy(out, y), 4),
    "mean as one item": (lambda out, y: cross_entropy(out, y), 1),
    "masked mean as one item": (lambda out, y: each(out, y).sum() / (y > 0).sum(), 1),
    "mean of one sum": (lambda out, y: each(out, y).sum().mean(), 4),
    "mean within samples": (lambda out, y: out.square().mean(1).sum(), 4),
    "mean of sums over samples": (lambda out, y: out.square().sum(0).mean(), 4),
    "sum beside a mean": (lambda out, y: each(out, y).sum() + 0.01 * out.mean(), 4),
    "divided by the length": (lambda out, y: each(out, y).sum() / 2, 2),
    "divided by one": (lambda out, y: each(out, y).sum() / torch.ones(()), 4),
    "recomputed": (lambda out, y: checkpoint(lambda: cross_entropy(out, y) * 4, use_reentrant=False), 4),
}


def check(loss_fn, weight):
    losses = Losses()
    for _ in range(2):
        loss = loss_fn(torch.ones(4, 3, requires_grad=True), LABELS)
        losses.add(loss, LABELS)
        loss.backward()
    losses.check(2 * weight)


@pytest.mark.parametrize("name", WRONG)
def test_a_mean_in_a_pipelines_loss_function_gets_a_warning(name, capfd):
    check(*WRONG[name])
    assert "returns a mean" in capfd.readouterr().err


@pytest.mark.parametrize("name", RIGHT)
def test_a_loss_that_fits_its_weight_is_accepted(name, capfd):
    check(*RIGHT[name])
    assert not capfd.readouterr().err


def test_the_trainer_warns_of_a_pipelines_mean_loss(request, capfd):
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    request.addfinalizer(dist.destroy_process_group)
    model, data = torch.nn.Linear(3, 3), DataLoader(TensorDataset(torch.ones(4, 3), LABELS), 4)
    stage = PipelineStage(model, 0, 1, torch.device("cpu"))
    schedule = ScheduleGPipe(stage, 2, WRONG["default reduction"][0], scale_grads=False)
    job = Trainer(model, torch.optim.SGD(model.parameters()), data=data)
    for step in job.steps(until=1):
        for x, y in step:
            schedule.step(x, target=y, losses=(losses := []))
            step.record(sum(losses).item(), weight=y.numel())
    assert "returns a mean, which the step's weight of 4" in capfd.readouterr().err
