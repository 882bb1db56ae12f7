"""A script that catches its loop's error can free its model, as it must to try a smaller batch."""

import runpy
import sys

import pytest

from .alone import await_storage

SCRIPT = """
import gc, weakref, torch
from tqdm import tqdm
from fthsdp import Trainer

def train(job, model):
    for step in tqdm(job.steps(20)):
        for x in step:
            if step.number == failing_step:
                raise torch.OutOfMemoryError
            step.backward(model(x).sum())

def main(rate):
    model = torch.nn.Linear(4, 1)
    loader = torch.utils.data.DataLoader(torch.randn(99, 4))
    job = Trainer(model, torch.optim.AdamW(model.parameters(), rate), loader, save_every=50)
    step, logits = None, torch.zeros(1)
    try:
        if habit == "callee":
            train(job, model)
        for step in job.steps(20):
            for x in step:
                logits = model(x)
                if habit == "locals":
                    "{rate}".format(**locals())
                if step.number == failing_step:
                    raise torch.OutOfMemoryError
                step.backward(logits.sum())
    except torch.OutOfMemoryError:
        watched = weakref.ref(model), weakref.ref(logits)
    del model, job, step, logits
    gc.collect()
    return [reference() for reference in watched], rate

left = main(0.1)
"""


@pytest.mark.slow
@pytest.mark.parametrize("failing_step", [0, 6])
@pytest.mark.parametrize("habit", ["plain", "callee", "locals"])
def test_del_frees_the_model_and_its_activations(tmp_path, monkeypatch, habit, failing_step):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    (tmp_path / "train.py").write_text(SCRIPT)
    found = runpy.run_path("train.py", {"habit": habit, "failing_step": failing_step}, "__main__")
    await_storage()
    assert found["left"] == ([None, None], 0.1)
