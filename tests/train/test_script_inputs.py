"""What reaches a script's training is found, and what only reaches its logs is not."""

import runpy
import sys

import pytest
import torch

from ftruntime.train.membership.script_inputs import ScriptInputs

SCRIPT = """
import os, random, time, types, numpy as np, torch
from torch.utils.data import DataLoader
task = int(os.environ["SLURM_PROCID"])
began = time.time()
model = data = None
import helpers
{before}
def main():
    job = Trainer(model, DataLoader(data))
    for step in job:
        loss = model(step)
        {body}
        step.backward(loss)
main()
"""
HELPERS = """
import os, time, torch
TASK = int(os.environ["SLURM_PROCID"])
def by_task(loss): return loss * TASK
def by_config(loss, config): return loss * config["decay"]
def rows(): return torch.randn(8)
def device(): return f"cpu:{TASK}"
def network(): return torch.nn.Dropout(TASK / 2)
def fit(step, penalty, out):
    step.backward(penalty)
    print(out, TASK)
class Loop:
    def __init__(self, penalty): self.penalty = penalty
    def run(self, step): step.backward(self.penalty)
"""


@pytest.fixture
def asked(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "ftruntime.train.membership.script_inputs.is_own_module",
        lambda name, _: name in ("__main__", "helpers"),
    )
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "helpers.py").write_text(HELPERS)

    def ask(question, before="", body="", task=0):
        answers = []
        monkeypatch.setenv("SLURM_PROCID", str(task))
        (tmp_path / "train.py").write_text(SCRIPT.format(before=before, body=body))
        trainer = lambda *_: answers.append(question(ScriptInputs())) or []  # noqa: E731
        with torch.random.fork_rng([]):
            torch.manual_seed(2**60)  # as large as the system's
            runpy.run_path(str(tmp_path / "train.py"), {"Trainer": trainer}, "__main__")
        del sys.modules["helpers"]
        return answers[0]

    return ask


IN_THE_LOSS = [
    ("penalty = (0.0, 1.0)[task]", "loss += penalty"),
    ("", "if task and step.number > 500: loss = 2 * loss"),
    ("config = {'decay': task, 'began': began}", "loss = torch.log(loss * config['decay'])"),
    (
        "args = types.SimpleNamespace(t=task)\ndef scaled(x, own): return x * own.t",
        "loss = scaled(loss, args)",
    ),
    ("criterion = torch.nn.CrossEntropyLoss(label_smoothing=task / 10)", "loss = criterion(loss)"),
    ("kind = [torch.abs, torch.square][task]", "loss = kind(loss)"),
    ("", "loss = helpers.by_task(loss)"),
    ("from helpers import by_config as f\nconfig = {'decay': task, 'at': began}", "loss = f(loss, config)"),
    ("", "helpers.fit(step, task, began)"),
    ("", "helpers.Loop(task).run(step)"),
]
ELSEWHERE = [
    ("model = helpers.network()", ""),
    ("torch.manual_seed(task)", ""),
    ("model = torch.nn.Dropout(task / 2)", ""),
    ("data = [f'fold-{task}']", ""),
    ("", "loss *= int(os.environ['SLURM_PROCID'])"),
]
HARMLESS = [
    ("model = torch.nn.Tanh().to(helpers.device())", "helpers.fit(step, 0.5, task)"),
    ("async def report(): return task", ""),
    ("out = f'result-{task}'", "if task == 0: print(loss, time.time() - began, out)"),
    ("device = f'cpu:{task}'\nmodel = torch.nn.Tanh().to(device)", "loss = loss.to(device)"),
]


@pytest.mark.parametrize("script", IN_THE_LOSS + ELSEWHERE + HARMLESS)
def test_the_number_of_the_task_counts_only_if_it_reaches_the_training(asked, script):
    assert asked(ScriptInputs.variables, *script) == ([] if script in HARMLESS else ["SLURM_PROCID"])


@pytest.mark.parametrize("script", IN_THE_LOSS + HARMLESS)
def test_the_values_of_a_loss_tell_trials_apart_and_repeat_themselves(asked, script):
    first, again, other = (asked(ScriptInputs.of_loss, *script, task)[1] for task in (0, 0, 1))
    assert first == again and (first == other) == (script in HARMLESS)


ROWS = """
class Rows:
    def __init__(self): self.x = {}
    def __getitem__(self, index): return self.x + {}
data = Rows()"""


@pytest.mark.parametrize(
    ("before", "draw"),
    [
        ("x = torch.randn(8); data = list(x)", "torch.randn"),
        ("data = helpers.rows()", "torch.randn"),
        ("data = torch.rand(8); torch.manual_seed(0)", "torch.rand"),
        ("torch.manual_seed(0); data = np.random.rand(8)", "np.random.rand"),
        ("def make(): return torch.randint(4, (8,))\ndata = make()", "torch.randint"),
        ("rng = np.random.default_rng(); data = rng.normal(size=8)", "np.random.default_rng"),
        (ROWS.format("torch.randn(8)", 0), "torch.randn"),
        (ROWS.format(0, "torch.randn(8)"), ""),
        ("data = np.random.default_rng(0).normal(size=8)", ""),
        ("def make(): return torch.randn(8)\ntorch.manual_seed(task); data = make()", ""),
        ("data = torch.randn(8, generator=torch.Generator())", ""),
        ("data = torch.randn(8) if task else [1]", ""),
        ("model = torch.randn(8); data = [task]", ""),
    ],
)
def test_data_counts_as_unseeded_only_if_it_was_drawn_without_a_seed(asked, before, draw):
    assert asked(ScriptInputs.unseeded_draw, before) == draw
