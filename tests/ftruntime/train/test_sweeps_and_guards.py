"""No trial of a requeued sweep gets another's model, and the guards spare sound loops."""

import re

import pytest

from .forked_scripts import FORKS, run_script, slurm

pytestmark = [pytest.mark.slow, FORKS]
# It passes over finished trials. The first start ends inside the second trial, or just before it.
SWEEP = """
import os, sys, torch, fthsdp
from pathlib import Path
from torch.utils.data import DataLoader

def train(cfg):
    name = "trial-%d" % {penalty}
    if Path(name).exists():
        return
    ends = os.environ.get("SLURM_ENDS") if name == "trial-1" else None
    if ends == "between":
        sys.exit(1)
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    job = fthsdp.Trainer(model, optimizer, DataLoader(torch.ones(64, 1), 2), save_every=2, {more})
    print("@began", job.step)
    for step in job.steps(until=6):
        if ends == "inside" and step.number == 4:
            sys.exit(1)
        for x in step:
            step.backward((model(x) - 1).square().mean() + {penalty} * model.weight.square().sum())
    Path(name).write_text(str(model.weight.item()))

"""
QUEUE = "todo = [{'p': 1.0}, {'p': 0.0}]\nwhile todo: train(todo.pop())"
# For each spelling, how the loss reads its penalty, and the loop over the trials.
SPELLINGS = {
    "for over numbers": ("cfg", "for p in (0.0, 1.0): train(p)"),
    "two calls": ("cfg", "train(0.0)\ntrain(1.0)"),
    "while": ("cfg['p']", QUEUE),
    "torch.linspace": ("cfg", "for p in torch.linspace(0, 1, 2): train(p)"),
    "installed": ("cfg", "for p in (0.0, 1.0): train(p)"),
    "Hydra": ("cfg.p", "import hydra\nsys.argv += ['-m', '+p=0,1']\nhydra.main(version_base=None)(train)()"),
}
SAVED_STEP = {"inside": "4", "between": "0"}


@pytest.fixture(scope="module")  # so the gate sees that cheap tests share the dear ones' server
def python():
    return run_script


def write_sweep(folder, spelling, more=""):
    penalty, loop = SPELLINGS[spelling]
    text = SWEEP.format(penalty=penalty, more=more) + loop
    if spelling == "installed":
        (folder / "site-packages").mkdir(exist_ok=True)
        (folder / "site-packages/lab.py").write_text(text)
        text = "import lab"
    (folder / "train.py").write_text(text)


def assert_second_trial_is_right(folder, ended, began):
    weight = 0.0
    for _ in range(6):
        weight -= 0.1 * (2 * (weight - 1) + 2 * weight)
    assert (ended.status, ended.printed("began")) == (0, [began]), ended.output
    assert float((folder / "trial-1").read_text()) == pytest.approx(weight)


@pytest.mark.parametrize("moment", SAVED_STEP)
@pytest.mark.parametrize("spelling", ["for over numbers", "Hydra"])
def test_a_trial_with_a_name_gets_its_own_model(python, tmp_path, spelling, moment):
    write_sweep(tmp_path, spelling, "job=name")
    python(tmp_path, **slurm(0), SLURM_ENDS=moment)
    assert_second_trial_is_right(tmp_path, python(tmp_path, **slurm(1)), SAVED_STEP[moment])


@pytest.mark.parametrize("moment", SAVED_STEP)
@pytest.mark.parametrize("spelling", SPELLINGS)
def test_a_trial_without_a_name_is_refused_with_a_remedy_that_works(python, tmp_path, spelling, moment):
    write_sweep(tmp_path, spelling)
    python(tmp_path, **slurm(0), SLURM_ENDS=moment)
    refused = python(tmp_path, **slurm(1))
    assert refused.status and "job=" in refused.output and not (tmp_path / "trial-1").exists(), refused.output
    given = re.search(r"FTHSDP_BEGIN_WITH=([^\s;]+)", refused.output)[1] if moment == "inside" else ""
    write_sweep(tmp_path, spelling, "job=name")
    ended = python(tmp_path, **slurm(0, job=8), FTHSDP_BEGIN_WITH=given)
    assert_second_trial_is_right(tmp_path, ended, SAVED_STEP[moment])


@pytest.mark.parametrize("more", ["job='all'", "warm_up=False"])
def test_alike_trials_that_repeat_no_step_are_refused(python, tmp_path, more):
    write_sweep(tmp_path, "torch.linspace", more)
    python(tmp_path, **slurm(0), SLURM_ENDS="inside")
    refused = python(tmp_path, **slurm(1))
    assert refused.status == 2 and re.search("step-6-.*BEGIN_WITH.*job=", refused.output), refused.output


def test_a_second_trial_that_can_repeat_no_step_begins_anew(python, tmp_path):
    write_sweep(tmp_path, "torch.linspace", "warm_up=False")
    python(tmp_path, **slurm(0), SLURM_ENDS="between")
    assert_second_trial_is_right(tmp_path, python(tmp_path, **slurm(1)), "0")


def test_a_second_trial_with_the_name_of_the_first_is_warned(python, tmp_path):
    """The name is taken for a fact (docs/limits.md)."""
    write_sweep(tmp_path, "torch.linspace", "job='all'")
    python(tmp_path, **slurm(0), SLURM_ENDS="between")
    warned = python(tmp_path, **slurm(1))
    assert re.search("WARNING.*step-6-.*job=", warned.output), warned.output


LATER = """
train(0.0)
Path("trial-0").unlink()
model = torch.nn.Linear(1, 1)
job = fthsdp.Trainer(model, torch.optim.SGD(model.parameters()), DataLoader(torch.ones(8, 1)), save_every=2)
"""


@pytest.mark.parametrize(
    ("rest", "began"), [("", "0"), ("for step in job.steps(until=6): sys.exit(1)", "6")], ids=["idle", "dies"]
)
def test_a_rerun_takes_a_finished_trial_only_if_a_later_one_was_interrupted(python, tmp_path, rest, began):
    (tmp_path / "train.py").write_text(SWEEP.format(penalty="cfg", more="job=name") + LATER + rest)
    python(tmp_path)
    again = python(tmp_path)
    assert again.printed("began") == [began], again.output


def test_a_later_trial_stays_interrupted_if_its_restart_dies_before_the_loop(python, tmp_path):
    rest = 'if Path("dies").exists(): sys.exit(1)\nfor step in job.steps(until=6): sys.exit(1)'
    (tmp_path / "train.py").write_text(SWEEP.format(penalty="cfg", more="job=name") + LATER + rest)
    python(tmp_path)
    (tmp_path / "dies").touch()
    python(tmp_path)
    again = python(tmp_path)
    assert again.printed("began") == ["6"], again.output


LOOP = """
import copy, torch, fthsdp
from torch import nn
import torch.nn.functional as F
from torch.utils.data import DataLoader

def fit_probe(clips=False, scaler=torch.amp.GradScaler("cpu", enabled=False)):
    probe = nn.Linear(4, 1)
    scaler.scale(probe(model(torch.ones(2, 4)).detach()).square().mean()).backward()
    if clips:
        nn.utils.clip_grad_norm_(probe.parameters(), 0.001)
        assert probe.weight.grad.norm() < 0.002
    scaler.step(torch.optim.SGD(probe.parameters(), 0.1))
    scaler.update()

torch.manual_seed(0)
model, held, history, scaler = nn.Linear(4, 4), torch.zeros(4, 4), [], torch.amp.GradScaler("cpu")
teacher = copy.deepcopy(model).requires_grad_(False)
job = fthsdp.Trainer(model, torch.optim.AdamW(model.parameters()), DataLoader(torch.randn(256, 4), 4), {more})
for step in job.steps(until=5):
    if step.due(2):
        with job.pause():
            {pause}
    for x in step:
        z = model(x)
        loss = z.square().mean()
        {body}
        step.backward(loss)
"""
CLIP = "loss = (F.cross_entropy(z, torch.arange(4)) + F.cross_entropy(z.T, torch.arange(4))) / 2"
NOISY = "; loss = model(x + held).square().mean()"
SOUND = {
    "CLIP's loss, 4 microbatches": {"more": "accumulation=4", "body": CLIP},
    "CLIP's loss, 2 microbatches": {"more": "accumulation=2", "body": CLIP.replace("/ 2", "* 0.5")},
    "a probe": {"pause": "fit_probe()"},
    "a probe that clips": {"pause": "fit_probe(clips=True)"},
    "a probe with a GradScaler": {"pause": "fit_probe(scaler=scaler)"},
    "noise by normal_": {"body": "held.normal_()" + NOISY},
    "noise by out=": {"body": "torch.randn(4, 4, out=held)" + NOISY},
    "noise by exponential_": {"body": "held.exponential_()" + NOISY},
    "noise through NumPy": {"body": "held.numpy()[:] = torch.randn(4, 4).numpy()" + NOISY},
    "a history of losses": {"body": "history.append(loss.detach())"},
}
# With the exit status of a job that saves nothing, and what the output names.
UNSOUND = {
    "divided": ({"more": "accumulation=2", "body": "loss = loss / 2"}, 2, "divided by 2"),
    "a mean as a sum": ({"body": "loss.backward(); step.record(loss); continue"}, 2, "got a mean"),
    "a centre": ({"body": "loss = (z - held).square().mean(); held.lerp_(z.detach(), 0.1)"}, 2, "held"),
    "a queue": (
        {"body": "loss += (z @ held.clone()).mean(); held[step.number % 4] = z[0].detach()"},
        2,
        "held",
    ),
    "a teacher": (
        {
            "more": "after_update=lambda update: teacher.weight.lerp_(model.weight.detach(), 0.1)",
            "body": "loss += F.mse_loss(z, teacher(x))",
        },
        0,
        "teacher.weight",
    ),
}


def run_loop(python, folder, more="", pause="pass", body=""):
    (folder / "train.py").write_text(LOOP.format(more=more, pause=pause, body=body))
    return python(folder)


@pytest.mark.parametrize("name", SOUND)
def test_a_sound_loop_trains(python, tmp_path, name):
    ended = run_loop(python, tmp_path, **SOUND[name])
    assert ended.status == 0, ended.output


@pytest.mark.parametrize("saves", [False, True])
@pytest.mark.parametrize("name", UNSOUND)
def test_an_unsound_loop_is_refused_or_gets_a_warning(python, tmp_path, name, saves):
    """What only a restart would reset does no harm to a job that cannot resume."""
    parts, status, named = UNSOUND[name]
    ended = run_loop(python, tmp_path, **parts | {"more": f"save_last={saves}, {parts.get('more', '')}"})
    assert ended.status == (2 if saves else status) and named in ended.output, ended.output
