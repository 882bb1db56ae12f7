"""After a tracker's error, an adapter's job saves its step and then raises that error."""

import sys
from functools import partial
from pathlib import Path

import pytest
import torch
import transformers
from transformers.integrations import TensorBoardCallback

from fthsdp.huggingface import fault_tolerant
from ftruntime.checkpoints.catalogue import recorded, step_in
from tests.ftruntime.train.alone import await_storage
from tests.processes import Processes

pytestmark = pytest.mark.slow
TITAN = """
from benchmarks.training.titan import case_config, log_to
from pathlib import Path
from fthsdp.titan import FaultTolerantTrainer

def log(metrics, step):
    print("logs step", step, flush=True)
    if step in (2, 4):
        raise RuntimeError(f"the tracker is gone at {step}")

config = case_config("llama3", {}, layers=1, steps=4, folder=Path("outputs"), flags=[])
config.metrics.log_freq = 1
trainer = FaultTolerantTrainer(config)
log_to(trainer, log)
trainer.train()
"""


class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


class Writer:
    """A tracker's client with errors that are no OSError, as those of MLflow and W&B."""

    def __init__(self, failing_step):
        self.failing_step = failing_step

    def add_scalar(self, name, value, step):
        if step == self.failing_step:
            raise RuntimeError("the tracker is gone")

    add_text = flush = close = lambda *arguments: None


class RaisesEpsilon(transformers.TrainerCallback):
    def on_log(self, args, state, control, optimizer, logs, **more):
        optimizer.param_groups[0]["eps"] *= 30 if "loss" in logs else 1


@pytest.fixture(autouse=True)
def in_scratch_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)


def train(folder, *callbacks, resume=None, adapt=lambda handler: None):
    transformers.set_seed(0)
    args = transformers.TrainingArguments(folder, max_steps=6, logging_steps=2, report_to=[], use_cpu=True)
    data = [{"x": x} for x in torch.randn(64, 4)]
    kind = fault_tolerant(transformers.Trainer)
    trainer = kind(Model(4, 1), args, train_dataset=data, callbacks=[*callbacks, RaisesEpsilon()])
    adapt(trainer.callback_handler)
    try:
        trainer.train(resume)
    finally:
        await_storage()
    return trainer


def saved_steps():
    return list(map(step_in, recorded(Path("out/_fthsdp"))))


@pytest.mark.parametrize("step", [4, 6])
def test_hugging_face_saves_and_continues_to_the_same_model_and_history(step):
    with pytest.raises(RuntimeError, match="the tracker is gone"):
        train("out", TensorBoardCallback(Writer(step)))
    assert saved_steps() == [step]
    resumed, whole = train("out", resume=True), train("whole")
    assert resumed.model.weight.equal(whole.model.weight)
    assert resumed.optimizer.param_groups[0]["eps"] == whole.optimizer.param_groups[0]["eps"]
    assert [entry["step"] for entry in resumed.state.log_history if "loss" in entry] == [2, 4, 6]


@pytest.mark.parametrize(
    ("event", "error", "saved"),
    [("on_log", ConnectionError, [2]), ("on_log", FloatingPointError, []), ("on_step_end", OSError, [])],
)
def test_the_scripts_own_callback_can_still_reject_an_update(event, error, saved):
    def fail(*arguments, **more):
        raise error

    with pytest.raises(error):
        train("out", type("Own", (transformers.TrainerCallback,), {event: fail})())
    assert saved_steps() == saved


@pytest.mark.parametrize("is_subclass", [False, True])
def test_the_scripts_own_call_event_gets_each_event_once(is_subclass):
    events, stock = [], transformers.trainer_callback.CallbackHandler

    def call_event(handler, event, *arguments, **more):
        events.append(event)
        return stock.call_event(handler, event, *arguments, **more)

    def adapt(handler):
        if is_subclass:
            handler.__class__ = type("Own", (stock,), {"call_event": call_event})
        else:
            handler.call_event = partial(call_event, handler)

    train("out", adapt=adapt)
    assert events.count("on_step_end") == 6


@pytest.mark.titan
def test_torchtitan_trains_no_step_twice(tmp_path):
    (tmp_path / "train.py").write_text(TITAN)
    with Processes(tmp_path) as job:
        job.fthsdp("launch", "--replicas=1", "--", "train.py")
        assert job.statuses() == [0], job.output
    assert [job.output.count(f"logs step {step}") for step in (1, 2, 3, 4)] == [1] * 4, job.output
    assert all(f"RuntimeError: the tracker is gone at {step}" in job.output for step in (2, 4)), job.output
