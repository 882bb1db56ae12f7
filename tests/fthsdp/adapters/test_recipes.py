"""The manual's recipes train what the plain loops of Accelerate and Fabric train, and size a schedule."""

import math
import re

import pytest
import torch
from accelerate import Accelerator
from accelerate.state import AcceleratorState, PartialState
from lightning_fabric import Fabric

from fthsdp import Trainer, job_size
from tests.ftruntime.train.running import ROOT
from tests.ftruntime.train.scripts import loader, network

pytestmark = pytest.mark.slow
STEPS = 4


def plain_accelerate(model, optimizer):
    accelerator = Accelerator(mixed_precision="bf16")
    return *accelerator.prepare(model, optimizer), accelerator.backward


def plain_fabric(model, optimizer):
    fabric = Fabric(accelerator="cpu", precision="bf16-mixed")
    return *fabric.setup(model, optimizer), fabric.backward


def new_script():
    model = network()
    return {"model": model, "optimizer": torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)}


@pytest.fixture(autouse=True)
def new_accelerator_state():
    AcceleratorState._reset_state(reset_partial_state=True)
    yield
    AcceleratorState._reset_state(reset_partial_state=True)


@pytest.mark.parametrize(
    ("library", "prepare"), [("accelerate", plain_accelerate), ("lightning_fabric", plain_fabric)]
)
def test_a_recipe_equals_the_plain_loop_of_its_library(library, prepare):
    plain = new_script()
    model, optimizer, backward = prepare(**plain)
    for number, (x, y) in zip(range(1, 2 * STEPS + 1), loader(), strict=False):
        backward(torch.nn.functional.mse_loss(model(x), y) / 2)
        if number % 2 == 0:
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
    (recipe,) = re.findall(
        f"```python\n(from {library} .*?)```", (ROOT / "docs/frameworks.md").read_text(), re.S
    )
    script = new_script() | {"loader": loader(), "max_iters": STEPS, "loss_function": torch.nn.MSELoss()}
    exec(recipe, script)
    torch.testing.assert_close(script["model"].state_dict(), plain["model"].state_dict(), rtol=0, atol=1e-6)


def test_the_recipe_for_a_schedule_has_the_steps_of_a_job_whose_epochs_end_within_steps():
    (recipe,) = re.findall("```python\n(size = job_size.*?)```", (ROOT / "docs/train.md").read_text(), re.S)
    model, data = torch.nn.Linear(1, 1), torch.utils.data.DataLoader(torch.ones(10, 1), 1)
    script = {**vars(torch.optim), **vars(torch.optim.lr_scheduler), "math": math, "job_size": job_size}
    script |= {"model": model, "loader": data, "epochs": 3}
    exec(recipe, script)
    job = Trainer(model, script["optimizer"], data, scheduler=script["scheduler"], accumulation=4, epochs=3)
    for step in job.steps():
        for x in step:
            step.backward(model(x).mean())
    assert job.step == script["scheduler"].T_max == 8


def test_the_recipe_for_accelerates_schedule_has_the_rates_of_four_processes():
    from transformers import get_scheduler

    plain, accelerator, expected = new_script(), Accelerator(), []
    schedule = get_scheduler("cosine", plain["optimizer"], 2 * 4, 6 * 4)
    optimizer, schedule = accelerator.prepare(plain["optimizer"], schedule)
    PartialState().num_processes = 4
    for _ in range(6):
        expected.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        schedule.step()
    (recipe,) = re.findall("```python\n(scheduler = .*?)```", (ROOT / "docs/frameworks.md").read_text(), re.S)
    script, updates = new_script() | {"get_scheduler": get_scheduler, "warmup": 2, "max_iters": 6}, []
    exec(recipe, script)
    model = script["model"]
    job = Trainer(
        model, script["optimizer"], loader(), scheduler=script["scheduler"], after_update=updates.append
    )
    for step in job.steps(until=6):
        for x, _ in step:
            step.backward(model(x).mean())
    assert [update.lr for update in updates] == pytest.approx(expected)
