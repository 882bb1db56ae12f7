"""A stored job may gain, lose or rename its scaler, its scheduler and the objects in ``state=``."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import transformers

from fthsdp.huggingface import fault_tolerant
from ftruntime.checkpoints.catalogue import recorded
from tests.processes import ROOT, Processes

from .alone import await_storage
from .scripts import network, train

pytestmark = [pytest.mark.slow, pytest.mark.forks]
WITHOUT_SCALERS = "5e69d88e"  # the last such release
SCRIPT = """
import json, sys, torch, fthsdp
from pathlib import Path
torch.manual_seed(0)
model, state = torch.nn.Linear(4, 1), {"counts": {"updates": 0}}
if "average" in sys.argv:
    state["average"] = torch.optim.swa_utils.AveragedModel(model)
if "best" in sys.argv:
    state["best"] = {}
optimizer = torch.optim.AdamW(model.parameters())
scheduler, scaler = torch.optim.lr_scheduler.StepLR(optimizer, 3), torch.amp.GradScaler("cpu", 256.0)
more = {"scaler": scaler} if "scaler" in sys.argv else {}
more["after_update"] = lambda update: state["counts"].update(updates=state["counts"]["updates"] + 1)
loader, trained = torch.utils.data.DataLoader(torch.randn(99, 4)), 0
print("starts", fthsdp.__file__, flush=True)
job = fthsdp.Trainer(model, optimizer, loader, scheduler=scheduler, state=state, **more)
for step in job.steps(int(sys.argv[1])):
    trained += not step.warm_up
    for x in step:
        with torch.autocast("cpu", torch.float16):
            loss = model(x).float().square().mean()
        step.backward(loss)
found = trained, state["counts"]["updates"], scheduler.last_epoch, scaler.state_dict()["_growth_tracker"]
Path("result").write_text(json.dumps(found))
"""


@pytest.fixture(autouse=True)
def in_scratch_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    Path("train.py").write_text(SCRIPT)


def launch(*arguments, status=0, **variables):
    Path("output.txt").unlink(missing_ok=True)
    with Processes(Path.cwd()) as job:
        job.fthsdp("launch", "--replicas=1", "--folder=run", "--", "train.py", *arguments, **variables)
        assert job.statuses() == [status] and job.output.count("starts /") == 1, job.output
    return job.output, json.loads(Path("result").read_text())


@pytest.mark.new_interpreters
def test_a_float16_job_of_an_earlier_release_gains_keeps_and_loses_a_scaler(tmp_path):
    command = ["git", "archive", "--prefix=released/", WITHOUT_SCALERS, "fthsdp", "ftruntime"]
    if (archive := subprocess.run(command, cwd=ROOT, capture_output=True, check=False)).returncode:
        pytest.skip(f"needs a clone that has the commit {WITHOUT_SCALERS}")
    subprocess.run(["tar", "-x"], input=archive.stdout, check=True)
    assert f"starts {tmp_path}/released" in launch(2, PYTHONPATH=f"{tmp_path}/released")[0]
    assert launch(4, "scaler")[1] == [2, 4, 4, 2]
    assert launch(6, "scaler")[1] == [2, 6, 6, 4]
    assert launch(8)[1] == [2, 8, 8, 0]


def test_a_launch_with_another_object_names_it_and_keeps_the_others():
    launch(2)
    for until, name in ((4, "average"), (6, "best")):
        output, result = launch(until, name)
        assert output.count(f"lacks {name},") == 1 and result == [2, until, until, 0]


class Meter:
    """Saves its value under ``key``, and loads it from ``old_key`` too."""

    def __init__(self, key, old_key):
        self.key, self.old_key, self.value = key, old_key, 0

    def state_dict(self):
        return {self.key: self.value}

    def load_state_dict(self, state):
        self.value = state[self.key if self.key in state else self.old_key]


def train_with(names, until):
    model = network()
    optimizer = torch.optim.AdamW(model.parameters())
    state = {"best": {"loss": until}, "average": {"weight": torch.zeros(2)}}
    state |= {"lowest": {"loss": until}, "counts": {"tokens": 0}, "empty": {}, "eval.low": {"loss": until}}
    state |= {"wrapper": Meter("inner", "loss"), "meter": Meter("total", "sum")}
    state["amp"] = torch.amp.GradScaler("cpu", enabled="disabled" not in names)
    own = {"scaler": torch.amp.GradScaler("cpu", 256.0)} if "scaler" in names else {}
    if "StepLR" in names:
        own["scheduler"] = torch.optim.lr_scheduler.StepLR(optimizer, 3)
    state = {name: one for name, one in state.items() if name in names}
    train(model, optimizer, until, state=state, save_every=9, **own)
    await_storage()
    return model.state_dict()


def branch(monkeypatch, before, after):
    train_with(before, 2)
    monkeypatch.setenv("FTHSDP_BEGIN_WITH", str(recorded(next(Path().glob("checkpoints-*")))[0]))
    try:
        return train_with(after, 5)
    finally:
        monkeypatch.delenv("FTHSDP_BEGIN_WITH")


@pytest.mark.parametrize(("before", "after"), [("", "scaler"), ("scaler", "")])
def test_a_branch_with_or_without_a_scaler_trains_the_same_model(monkeypatch, before, after):
    weights = branch(monkeypatch, f"StepLR best {before}", f"StepLR best {after}")
    torch.testing.assert_close(weights, train_with("StepLR best", 5))


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("StepLR", "scaler"),
        ("scaler", "best"),
        ("scaler", "empty"),
        ("", "average"),
        ("average", ""),
        ("best", "counts"),
        ("best", "meter"),
        ("StepLR", "best"),
    ],
)
def test_an_object_never_takes_values_that_it_cannot_load(monkeypatch, capfd, before, after):
    branch(monkeypatch, before, after)
    said = capfd.readouterr().err.replace("GradScaler", "scaler")
    assert said.count(f"no longer has {before},") == bool(before) and "renamed" not in said
    assert said.count(f"lacks {after},") == bool(after)


@pytest.mark.parametrize("name", ["lowest", "eval.low", "empty", "wrapper"])
def test_a_branch_may_rename_an_object(monkeypatch, capfd, name):
    torch.testing.assert_close(branch(monkeypatch, "best", name), train_with("best", 5))
    assert f"{name} takes the checkpoint's values of best" in capfd.readouterr().err


def test_a_branch_may_disable_a_scaler_in_its_state(monkeypatch):
    torch.testing.assert_close(branch(monkeypatch, "best amp", "best amp disabled"), train_with("best", 5))


class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


def hugging_face(folder, optimizer, has_scaler, stop=0):
    class Stops(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **more):
            control.should_training_stop |= state.global_step == stop
            updates.append(state.global_step)

    transformers.set_seed(0)
    updates, data, state = [], [{"x": x} for x in torch.randn(64, 4)], {"EMA": {"decay": 0.5}}
    args = transformers.TrainingArguments(
        folder, max_steps=8, optim=optimizer, learning_rate=0.1, use_cpu=True
    )
    kind = fault_tolerant(transformers.Trainer, state=state)
    trainer = kind(Model(4, 1), args, train_dataset=data, callbacks=[Stops()])
    if has_scaler:  # as fp16=True does on a GPU
        trainer.accelerator.scaler = torch.amp.GradScaler("cpu", 256.0)
    trainer.train(resume_from_checkpoint=True)
    await_storage()
    assert state == {"EMA": {"decay": 0.5}} and (trainer.job.trainee.scaler is not None) == has_scaler
    return updates, trainer.model.weight


@pytest.mark.parametrize("optimizer", ["adamw_torch", "adamw_torch_fused"])
def test_a_hugging_face_job_gains_and_loses_its_scaler(optimizer):
    assert hugging_face("out", optimizer, False, stop=2)[0] == [1, 2, 3]
    assert hugging_face("out", optimizer, True, stop=5)[0] == [4, 5, 6]
    updates, weight = hugging_face("out", optimizer, False)
    assert updates == [7, 8]
    torch.testing.assert_close(weight, hugging_face("whole", optimizer, False)[1])
