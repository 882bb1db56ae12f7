"""A mean in a pipeline's own loss function is refused, and no loss that fits its weight is."""

import pytest
import torch
import torch.distributed as dist
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

from fthsdp import ConfigError, Trainer

LABELS = torch.tensor([1, 0, 2, 1])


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
    "divided by the length": (lambda out, y: each(out, y).sum() / len(y), 4),
    "halved": (lambda out, y: 0.5 * cross_entropy(out, y), 4),
    "compiled": (torch.compile(lambda out, y: cross_entropy(out, y), backend="aot_eager"), 4),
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
    "divided by a constant": (lambda out, y: each(out, y).sum() / 2, 2),
    "fixed shape": (lambda out, y: each(out, y).view(2, 2).sum(), 4),
    "divided by one": (lambda out, y: each(out, y).sum() / torch.ones(()), 4),
    "recomputed": (lambda out, y: checkpoint(lambda: cross_entropy(out, y) * 4, use_reentrant=False), 4),
}


@pytest.fixture
def train(request):
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    request.addfinalizer(dist.destroy_process_group)

    def train(loss_fn, weight):
        torch.manual_seed(0)
        model, data = torch.nn.Linear(3, 3), DataLoader(TensorDataset(torch.randn(8, 3), LABELS.repeat(2)), 8)
        stage = PipelineStage(model, 0, 1, torch.device("cpu"))
        schedule = ScheduleGPipe(stage, 2, loss_fn, scale_grads=False)
        for step in Trainer(model, torch.optim.SGD(model.parameters()), data).steps(until=1):
            for x, y in step:
                schedule.step(x, target=y, losses=(losses := []))
                step.record(sum(losses).item(), weight=2 * weight)

    return train


@pytest.mark.parametrize("name", WRONG)
def test_a_mean_in_a_pipelines_loss_function_is_refused(name, train):
    with pytest.raises(
        ConfigError, match=rf"a mean, which the step's weight of {2 * WRONG[name][1]} .*'sum'"
    ):
        train(*WRONG[name])


@pytest.mark.parametrize("name", RIGHT)
def test_a_loss_that_fits_its_weight_is_accepted(name, train):
    train(*RIGHT[name])
