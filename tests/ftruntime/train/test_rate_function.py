"""A function for ``lr=`` that also sets the rate, as open_clip's schedules do, is told to return it."""

import pytest
import torch

from fthsdp import ConfigError, Trainer


def train(rate_at, returns=True):
    def schedule(step):
        optimizer.param_groups[0]["lr"] = rate_at(step)
        return rate_at(step) if returns else None

    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    job = Trainer(model, optimizer, torch.utils.data.DataLoader(torch.ones(4, 1)), lr=schedule)
    for step in job.steps(3):
        for x in step:
            step.backward(model(x).mean())
    return job.last_update.lr


@pytest.mark.parametrize("rate_at", [lambda step: 1 / (1 + step), lambda step: 0.5 if step == 2 else 1.0])
@pytest.mark.parametrize("returns", [True, False])
def test_a_function_that_sets_the_rate_is_told_to_return_it(rate_at, returns):
    with pytest.raises(ConfigError, match=r"only return the rate|return a number"):
        train(rate_at, returns)


def test_one_that_sets_a_constant_rate_does_no_harm():
    assert train(lambda step: 0.25) == 0.25
