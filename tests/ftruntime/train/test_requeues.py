"""An unedited script continues when Slurm requeues it, and a safeguard discards none of its sound work.

Each row replaces some parts of ``SCRIPT``. The first start is interrupted after five steps of eight.
"""

import itertools
import os
import re
import textwrap

import pytest

from ftruntime.checkpoints.catalogue import damage
from tests.processes import free_port

from .forked_scripts import FORKS, run_script, slurm

pytestmark = [pytest.mark.slow, FORKS]
IMPORTS = """
import os, random, signal, sys, tempfile, time, uuid
from pathlib import Path
import numpy as np, torch
from torch import nn
from torch.utils.data import DataLoader
from fthsdp import Trainer

rows = torch.randn(128, 8, generator=torch.Generator().manual_seed(1))

def time_is_up(step):  # it stands for the scheduler's clock, which is no variable of the script
    left = int(os.environ.get("SLURM_STEPS_LEFT", -1)) - step.first_attempt
    os.environ["SLURM_STEPS_LEFT"] = str(left)
    return step.first_attempt and left == 0

def sigterm():
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(0.1)
"""
SCRIPT = """
{before}
{seed}
model = {model}
{initialise}
optimizer = torch.optim.SGD(model.parameters(), {lr})
job = Trainer(model, optimizer, DataLoader({data}, 8), save_every={save_every}, {more})
print("@began", job.step, flush=True)
for step in {steps}:
    {body}
    for x in step:
        step.backward({loss})
    if time_is_up(step):
        {interruption}
print("@model", sum(weight.sum().item() for weight in model.parameters()), flush=True)
{after}
"""
LOSS = "(model(x) - 1).square().mean()"
PARTS = dict.fromkeys(["before", "initialise", "more", "body", "after"], "") | {
    "seed": "torch.manual_seed(0)",
    "model": "nn.Linear(8, 1)",
    "lr": "0.01",
    "data": "rows",
    "save_every": "3",
    "steps": "job.steps(until=8)",
    "loss": LOSS,
    "interruption": "sigterm()",
}
HYDRA = {
    "around": "import hydra\n@hydra.main(version_base=None)\ndef main(cfg):\n{}\nmain()",
    "loss": LOSS + " + cfg.get('penalty', 0.1) * model.weight.abs().sum()",
}
NUMPY = {"initialise": "model.weight.data[0, :2] = torch.tensor(np.random.normal(size=2))"}
TIMER = {
    "before": f"began = time.time()\ndef timed(x): return {LOSS}, time.time() - began",
    "loss": "timed(x)[0]",
}
STAGED = "os.makedirs(root, exist_ok=True); torch.save(rows, root + '/rows')"
ONE_TRAINER = {
    "plain": {},
    "a random name and port": {
        "before": "cfg = dict(name=uuid.uuid4().hex, port=random.randrange(65536), width=8, weight=0.5)",
        "model": "nn.Linear(cfg['width'], 1)",
        "loss": "cfg['weight'] * " + LOSS,
    },
    "a run id in state=": {"more": "state={'run': {'id': uuid.uuid4().hex, 'began': time.time()}}"},
    "a new WANDB_RUN_ID": {"before": "run = os.environ['WANDB_RUN_ID']"},
    "another DATA_DIR": {
        "before": f"root = os.environ['DATA_DIR']; {STAGED}",
        "data": "torch.load(root + '/rows')",
    },
    "a temporary folder": {
        "before": f"root = tempfile.mkdtemp(dir='.'); {STAGED}",
        "data": "torch.load(root + '/rows')",
    },
    "coverage": {
        "before": "import coverage; coverage.Coverage(data_file=None, include=['train.py']).start()"
    },
    "a debugger": {"before": "sys.settrace(lambda *event: None)"},
    "no seed": {"seed": ""},
    "a seed from randint": {"seed": "torch.manual_seed(random.randint(1, 10000))"},
    "a seed from default_rng": {"seed": "torch.manual_seed(int(np.random.default_rng().integers(10000)))"},
    "weights from NumPy": NUMPY,
    "another number of threads": {
        "model": "nn.Linear(8, 256)",
        "initialise": "torch.set_num_threads(1 + int(os.environ['SLURM_RESTART_COUNT']))\n"
        "model.weight.data.copy_(nn.init.orthogonal_(torch.empty(256, 256))[:, -8:])\n"
        "torch.set_num_threads(1)",
    },
    "loads its own best.pt": {
        "initialise": "if os.path.exists('best.pt'): model.load_state_dict(torch.load('best.pt'))",
        "body": "if step.due(2): torch.save(model.state_dict(), 'best.pt')",
    },
    "a dated path in the loss": {
        "before": f"out = f'runs/{{time.time()}}'\ndef loss_of(x, out): return {LOSS}",
        "loss": "loss_of(x, out)",
    },
    "a timer in the loss": TIMER,
    "Hydra": HYDRA,
    "Hydra and a timer": HYDRA | TIMER,
    "Hydra and weights from NumPy": HYDRA | NUMPY,
    "Hydra and noise of its own": HYDRA | {"loss": LOSS + " * np.random.default_rng().lognormal(-2, 2)"},
}
ALSO_WHEN_ENDED = ["plain", "a seed from default_rng", "weights from NumPy", "loads its own best.pt"]
ALSO_WHEN_ENDED += ["a timer in the loss", "Hydra and a timer"]
ALSO_WHEN_ENDED += ["another DATA_DIR", "Hydra and noise of its own"]
REQUEUES = [(name, "sigterm()") for name in ONE_TRAINER]
REQUEUES += [(name, end) for name in ALSO_WHEN_ENDED for end in ("job.stop()", "pass")]
# No fact tells these from a sweep's next trial. So they are refused, or a finished one is trained again.
OTHER_WEIGHTS = ["a seed from default_rng", "weights from NumPy", "loads its own best.pt"]
NEED_A_NAME = {(name, "job.stop()"): (2, []) for name in OTHER_WEIGHTS}
NEED_A_NAME |= {(name, "pass"): (0, ["0"]) for name in (*OTHER_WEIGHTS, "another DATA_DIR")}
NEED_A_NAME["Hydra and noise of its own", "pass"] = 2, []
MAINS = {
    "bare": "{}",
    "record": "from torch.distributed.elastic.multiprocessing.errors import record\n"
    "@record\ndef main():\n{}\nmain()",
    "click": "import click\n@click.command()\ndef main():\n{}\nmain()",
    "Hydra": HYDRA["around"],
}
TEACHER = {
    "model": "nn.ModuleList([nn.Linear(8, 4), nn.Linear(8, 4).requires_grad_(False)])",
    "more": "after_update=lambda update: model[1].weight.data.lerp_(model[0].weight.data, 0.3)",
    "loss": "(model[0](x) - model[1](x + 1)).square().mean()",
}
STAMPED = "for cfg in [dict(lr=lr, name=f'lr{{lr}}-{{time.time()}}') for lr in (0.01, 0.02, 0.03)]:\n{}"
SWEEPS = {
    "seeds": ({"around": "for seed in (1, 2, 3):\n{}", "seed": "torch.manual_seed(seed)"}, []),
    "a timestamp in a dict": ({"around": STAMPED, "lr": "cfg['lr']"}, []),
    "Hydra's of the rate": (HYDRA | {"lr": "cfg.lr"}, ["-m", "+lr=0.01,0.02,0.03"]),
    "Hydra's of a penalty": (HYDRA, ["-m", "+penalty=0.0,0.5,1.0"]),
    "tensors, with a teacher": (
        TEACHER | {"around": "for lr in torch.tensor([0.01, 0.02, 0.03]):\n{}", "lr": "float(lr)"},
        [],
    ),
    "Hydra's with dropout and buffers": (
        HYDRA
        | {
            "model": "nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Dropout())",
            "loss": "cfg.scale * " + LOSS,
            "after": "print('@model', model[1].running_mean.sum().item())",
        },
        ["-m", "+scale=1,2,3"],
    ),
}


@pytest.fixture(scope="module")  # so the gate sees that cheap tests share the dear ones' server
def python():
    return run_script


def write(folder, around="{}", **parts):
    text = SCRIPT.format(**PARTS | parts)
    folder.mkdir(exist_ok=True)
    (folder / "train.py").write_text(
        IMPORTS + around.format(textwrap.indent(text, "    " * (around != "{}")))
    )
    return folder


def saved_step(ended):
    return re.findall(r"step (\d+) is saved", ended.output)[-1]


def requeues_under_mains():
    """Give each script one of the ``MAINS`` in turn, and ``plain`` all. The other pairs run nightly."""
    for (name, end), turn in zip(REQUEUES, itertools.cycle(MAINS)):
        for main in ["Hydra"] if "Hydra" in name else MAINS:
            is_taken = main == turn or name == "plain" or "Hydra" in name
            yield pytest.param(name, end, main, marks=[] if is_taken else pytest.mark.nightly)


@pytest.mark.parametrize(("name", "interruption", "main"), list(requeues_under_mains()))
def test_a_script_with_one_trainer_continues(python, tmp_path, name, interruption, main):
    write(tmp_path, **ONE_TRAINER[name] | {"around": MAINS[main]}, interruption=interruption)
    first = python(tmp_path, **slurm(0), SLURM_STEPS_LEFT="5", WANDB_RUN_ID="a", DATA_DIR="node1")
    second = python(tmp_path, **slurm(1), WANDB_RUN_ID="b", DATA_DIR="node2")
    if outcome := NEED_A_NAME.get((name, interruption)):
        status, began = outcome
        assert (second.status, second.printed("model") and second.printed("began")) == (status, began)
    else:
        assert (second.status, second.printed("began")) == (0, [saved_step(first)]), second.output


@pytest.mark.parametrize("end", ["job.stop()", "pass"])
@pytest.mark.parametrize("name", ["weights from NumPy", "Hydra and noise of its own"])
def test_a_name_keeps_an_ended_job_that_no_step_can_prove(python, tmp_path, name, end):
    write(tmp_path, **ONE_TRAINER[name], interruption=end, more="job='mine'")
    first = python(tmp_path, **slurm(0), SLURM_STEPS_LEFT="5")
    second = python(tmp_path, **slurm(1))
    assert (second.status, second.printed("began")) == (0, [saved_step(first)]), second.output


@pytest.mark.parametrize("end", ["break", "job.stop()"])
def test_a_job_that_leaves_its_loop_before_each_time_limit_goes_on_in_a_chain(python, tmp_path, end):
    calm = python(write(tmp_path / "calm"))
    write(tmp_path, interruption=end)
    saved = "0"
    for job, steps in enumerate(["2", "3", "-1"], 7):
        ended = python(tmp_path, **slurm(0, job), SLURM_STEPS_LEFT=steps)
        assert (ended.status, ended.printed("began")) == (0, [saved]), ended.output
        saved = saved_step(ended)
        assert int(saved) > int(*ended.printed("began"))
    assert ended.printed("model") == calm.printed("model")
    assert python(tmp_path, **slurm(0, 10)).printed("began") == ["0"], "it has finished"


@pytest.mark.parametrize("job", [7, 4_000_000])
def test_a_name_gives_a_stopped_job_to_no_other_slurm_job_with_another_seed(python, tmp_path, job):
    seed = "torch.manual_seed(int(os.environ['SLURM_JOB_ID']))"
    write(tmp_path, seed=seed, interruption="break", more="job='mine'")
    first = python(tmp_path, **slurm(0, job), SLURM_STEPS_LEFT="5")
    second = python(tmp_path, **slurm(0, job + 1), SLURM_JOB_DEPENDENCY=f"afterany:{job}")
    assert second.status == 2 and "differs in the seed" in second.output, second.output
    (path,) = re.findall(r"FTHSDP_BEGIN_WITH=([^;]+)", second.output)
    further = python(tmp_path, **slurm(0, job + 2))
    assert (further.status, further.printed("began")) == (0, ["0"]), further.output
    named = python(tmp_path, **slurm(0, job + 1), FTHSDP_BEGIN_WITH=path)
    assert (named.status, named.printed("began")) == (0, [saved_step(first)]), named.output


# Only the script's own file says which trial it is.
ENTRIES = {
    "rate": {"lr": "entry / 100"},
    "batch": {"more": "accumulation=entry"},
    "model": {"model": "nn.Linear(8, entry)"},
    "data": {"data": "rows * entry"},
    "seed": {"seed": "torch.manual_seed(entry)"},
}


@pytest.mark.parametrize("entry", ENTRIES)
def test_the_next_entry_of_a_queue_does_not_continue_an_interrupted_one(python, tmp_path, entry):
    write(tmp_path, **ENTRIES[entry], before="entry = int(Path('queue').read_text())")
    (tmp_path / "queue").write_text("1")
    first = python(tmp_path, **slurm(0), SLURM_STEPS_LEFT="5")
    (tmp_path / "queue").write_text("2")
    if entry != "seed":  # a requeue of the only job may draw another
        assert python(tmp_path, **slurm(1)).status == 2
    other = python(tmp_path, **slurm(0, 8))
    assert (other.status, other.printed("began")) == ((2, []) if entry == "seed" else (0, ["0"]))
    (tmp_path / "queue").write_text("1")
    assert python(tmp_path, **slurm(0, 9)).printed("began") == [saved_step(first)]


def test_a_script_that_writes_maxsize_for_never_continues(python, tmp_path):
    write(tmp_path, save_every="sys.maxsize", more="config={'checkpoints_kept': sys.maxsize}")
    first = python(tmp_path, **slurm(0), SLURM_STEPS_LEFT="5")
    second = python(tmp_path, **slurm(1))
    assert (second.status, second.printed("began")) == (0, [saved_step(first)]), second.output


def test_new_pods_and_a_new_date_continue_but_an_edit_does_not(python, tmp_path):
    write(tmp_path, before="import helper", loss="helper.SCALE * " + LOSS)
    (tmp_path / "helper.py").write_text("SCALE = 1")
    first = python(tmp_path, "monday", SLURM_STEPS_LEFT="3")
    second = python(tmp_path, "monday", **slurm(0), SLURM_STEPS_LEFT="2")
    third = python(tmp_path, "tuesday", **slurm(1), SLURM_STEPS_LEFT="1")
    assert second.printed("began") + third.printed("began") == [saved_step(first), saved_step(second)]
    assert 0 < int(saved_step(first)) < int(saved_step(second))
    (tmp_path / "helper.py").write_text("SCALE = 22")
    before = {path: path.read_bytes() for path in tmp_path.glob("checkpoints-*/**/*") if path.is_file()}
    refused = python(tmp_path, "tuesday", **slurm(2))
    assert refused.status == 2 and re.search("helper.py.*BEGIN_WITH.*FTHSDP_CHECKPOINTS", refused.output)
    assert before == {
        path: path.read_bytes() for path in tmp_path.glob("checkpoints-*/**/*") if path.is_file()
    }
    assert python(tmp_path, "tuesday").printed("began") == ["0"]


HABITS = {
    "a clamp under record": {
        "around": MAINS["record"],
        "more": "after_update=lambda update: model.weight.data.clamp_(-0.1, 0.1)",
    },
    "a named teacher under click": TEACHER | {"around": MAINS["click"], "save_every": "3, job='byol'"},
    "a teacher in a loop of retries": TEACHER | {"around": "while True:\n{}\n    break"},
    "a stream under record": {
        "around": MAINS["record"],
        "before": "class Rows(torch.utils.data.IterableDataset):\n    def __iter__(self): return iter(rows)",
        "data": "Rows()",
    },
}


@pytest.mark.parametrize("end", ["break", "job.stop()", "raise ValueError", "pass"])
@pytest.mark.parametrize("habit", HABITS)
def test_one_trainer_gets_the_undisturbed_model_however_its_loop_has_ended(python, tmp_path, habit, end):
    calm = python(write(tmp_path / "calm", **HABITS[habit]))
    python(write(tmp_path, **HABITS[habit], interruption=end), **slurm(0), SLURM_STEPS_LEFT="5")
    second = python(tmp_path, **slurm(1))
    began = {"job.stop()": "5", "pass": "8" if "named" in habit else "0"}.get(
        end, "4"
    )  # no step shows a hook
    assert (second.status, second.printed("began")) == (0, [began]), second.output
    assert second.printed("model") == calm.printed("model")


@pytest.mark.parametrize(
    "arguments", [["+name=run-{}"], ["hydra.job.chdir=True", "hydra.run.dir=${{oc.env:AT}}"]]
)
def test_other_arguments_or_another_directory_begin_a_new_job(python, tmp_path, arguments):
    write(tmp_path, **HYDRA)
    for count in (0, 1):
        ended = python(tmp_path, *(word.format(count) for word in arguments), **slurm(count), AT=f"at{count}")
    assert ended.printed("began") == ["0"] and "begins at step 0" in ended.output


@pytest.mark.parametrize("way", ["requeue", "FTHSDP_BEGIN_WITH"])
@pytest.mark.parametrize("finished", [0, 1])
@pytest.mark.parametrize("name", SWEEPS)
def test_each_trial_of_a_sweep_goes_on_with_its_own_job(python, tmp_path, name, finished, way):
    parts, arguments = SWEEPS[name]
    calm = python(write(tmp_path / "calm", **parts), *arguments)
    first = python(write(tmp_path, **parts), *arguments, **slurm(0), SLURM_STEPS_LEFT=str(8 * finished + 5))
    newest = max(tmp_path.glob("checkpoints-*/*/step-*/recorded.json"), key=os.path.getmtime).parent
    second = python(
        tmp_path, *arguments, **slurm(1) if way == "requeue" else slurm(0, 8) | {way: str(newest)}
    )
    end = "0" if "teacher" in name and way == "requeue" else "8"  # no step shows a hook
    assert second.printed("began") == [*[end] * finished, saved_step(first), "0", "0"][:3], second.output
    assert second.printed("model") == calm.printed("model")


@pytest.mark.parametrize(
    ("loop", "finished", "began"),
    [
        ("for seed in seeds:", [123456], None),
        ("while seeds:\n    seed = seeds.pop() % 10", [123456], None),
        ("while seeds:\n    seed = seeds.pop() % 10", [123456, 123457], "0"),
    ],
    ids=["for", "while, between its first two", "while, later"],
)
def test_a_trial_that_has_ended_with_break_is_not_the_next_seeds(python, tmp_path, loop, finished, began):
    around = f"seeds = [654321] if Path('done').exists() else {finished}\n" + loop + "\n{}"
    write(tmp_path, around, seed="torch.manual_seed(seed)", interruption="break")
    python(tmp_path, **slurm(0), SLURM_STEPS_LEFT="5")
    (tmp_path / "done").touch()
    second = python(tmp_path, **slurm(1))
    assert (second.status, second.printed("began")) == ((0, [began]) if began else (2, [])), second.output
    assert began or re.search("step-4-.*the seed.*job=", second.output), second.output


TENSORS = "for p in torch.tensor([1.0, 2.0]):\n{}"


@pytest.mark.parametrize(
    ("parts", "steps"),
    [({"loss": "p * " + LOSS}, "5"), ({"initialise": "model.weight.data *= p", "save_every": "1"}, "4")],
    ids=["loss", "initial weights, and a step that is saved already"],
)
def test_an_unreadable_trial_after_a_break_stops_until_it_is_named(python, tmp_path, parts, steps):
    around = "for p in torch.tensor([3.0] if Path('done').exists() else [1.0, 2.0]):\n{}"
    write(tmp_path, around, **parts, body=f"if step.number == {steps}: time.sleep(0.3); break")
    python(tmp_path, **slurm(0))
    (tmp_path / "done").touch()
    refused = python(tmp_path, **slurm(1))
    assert refused.status == 2 and "job=" in refused.output, refused.output
    named = python(write(tmp_path, around, **parts, more="job=f'p{int(p)}'"), **slurm(2))
    assert (named.status, named.printed("began")) == (0, ["0"]), named.output


@pytest.mark.parametrize(
    ("parts", "interruption"),
    [({"around": TENSORS}, "sigterm()"), ({}, "break"), (HYDRA | NUMPY, "raise OSError")],
)
def test_a_preempted_trial_or_one_trainer_after_a_break_continues(python, tmp_path, parts, interruption):
    python(write(tmp_path, **parts, interruption=interruption), **slurm(0), SLURM_STEPS_LEFT="5")
    second = python(tmp_path, **slurm(1))
    assert second.status == 0 and int(second.printed("began")[0]) >= 4, second.output


# The first start ends before the trial with p=2, and the requeue passes over the earlier ones.
PASSES_OVER = HYDRA | {
    "before": "if Path(f'done{cfg.p}').exists(): return\n"
    "if cfg.p == 2 and os.environ['SLURM_RESTART_COUNT'] == '0': os._exit(1)",
    "after": "Path(f'done{cfg.p}').touch()",
}
DIFFERENCES = {
    "a late penalty": {"loss": LOSS + " + cfg.p * (step.number > 1) * model.weight.abs().sum()"},
    "initial weights": {"initialise": "model.weight.data *= cfg.p"},
    "an initialiser": {"initialise": "if cfg.p == 2: nn.init.normal_(model.weight)"},
    "after_update": {"more": "after_update=lambda update: model.weight.data.mul_(1 - cfg.p / 9)"},
    "before_update": {"more": "before_update=lambda update: model.bias.grad.mul_(cfg.p)"},
}


@pytest.mark.parametrize("end", ["break", "job.stop()", "pass"])
@pytest.mark.parametrize("difference", DIFFERENCES)
def test_hydras_third_trial_stops_or_begins_anew_however_the_others_have_ended(
    python, tmp_path, difference, end
):
    write(tmp_path, **PASSES_OVER | DIFFERENCES[difference], body=f"if step.number == 5: {end}")
    python(tmp_path, "-m", "+p=1,3,2", **slurm(0))
    assert (tmp_path / "done3").exists()
    second = python(tmp_path, "-m", "+p=1,3,2", **slurm(1))
    has_stopped = second.status and "job=" in second.output and not second.printed("model")
    assert has_stopped or (second.status, second.printed("began")) == (0, ["0"]), second.output


@pytest.mark.parametrize("end", ["break", "job.stop()", "pass"])
def test_a_second_trial_that_was_never_seen_does_not_take_the_first(python, tmp_path, end):
    write(tmp_path, **PASSES_OVER | DIFFERENCES["a late penalty"], interruption=end)
    python(tmp_path, "-m", "+p=1,2", **slurm(0), SLURM_STEPS_LEFT="5")
    (run,) = tmp_path.glob("checkpoints-*/*/initial")
    second = python(tmp_path, "-m", "+p=1,2", **slurm(1))
    assert second.status and not second.printed("model"), second.output
    assert re.search(rf"{run.parent.name}/step-.*% apart.*job=", second.output), second.output


@pytest.mark.parametrize("save_every", ["3", "100"])
@pytest.mark.parametrize("skips", [False, True])
def test_the_next_row_of_a_grid_is_told_from_the_first(python, tmp_path, skips, save_every):
    """The Trainer sees only the rate, and the first start ends before the loss has changed."""
    around = "for p in torch.tensor([1.0, 2.0])[Path('skips').exists() :]:\n  for lr in (0.01, 0.02):\n{}"
    before = "if p == 2 and os.environ['SLURM_RESTART_COUNT'] == '0': os._exit(1)"
    write(tmp_path, around, before=before, lr="lr", loss="p * " + LOSS, save_every=save_every)
    python(tmp_path, **slurm(0))
    if skips:
        (tmp_path / "skips").touch()
    second = python(tmp_path, **slurm(1))
    if skips:
        assert second.status == 2 and "50% apart" in second.output, second.output
    else:
        assert (second.status, second.printed("began")) == (0, list("8800")), second.output
        assert "has not tested" not in second.output


def test_a_trial_that_breaks_before_the_step_that_it_must_repeat_fails(python, tmp_path):
    write(tmp_path, **PASSES_OVER, body="if step.number >= (2 if cfg.p == 2 else 5): break")
    python(tmp_path, "-m", "+p=1,3,2", **slurm(0))
    second = python(tmp_path, "-m", "+p=1,3,2", **slurm(1))
    assert second.status == 2 and "job=" in second.output, second.output


RICH = HYDRA | {
    "model": "nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Dropout())",
    "initialise": "ema = torch.optim.swa_utils.AveragedModel(model).eval()",
    "lr": "0.01, momentum=0.9",
    "more": "state={'ema': ema}, after_update=lambda update: ema.update_parameters(model)",
    "body": "print('@body', step.number)",
    "loss": "(1 + job.step) * (model(x) - ema(x).detach() - 1).square().mean()",
}


@pytest.mark.parametrize("end", ["break", "job.stop()"])
def test_a_possible_trial_runs_no_further_body_and_continues_exactly(python, tmp_path, end):
    calm = python(write(tmp_path / "calm", **RICH), **slurm(0))
    assert calm.printed("body") == list("001234567")
    write(tmp_path, **RICH, interruption=end)
    saved = "0"
    for count, steps in enumerate(["2", "3", "-1"]):
        ended = python(tmp_path, **slurm(count), SLURM_STEPS_LEFT=steps)
        assert (ended.status, ended.printed("began")) == (0, [saved]), ended.output
        assert "has not tested" not in ended.output
        saved = saved_step(ended)
    assert ended.printed("model") == calm.printed("model")


LAST_STEP = LOSS + " + p * (step.number == {}) * model.weight.sum()"
ALIKE = {
    "tensors": TENSORS,
    "map": "def train(p):\n{}\nlist(map(train, torch.tensor([1.0, 2.0])))",
    "map under record": "def train(p):\n{}\n"
    + MAINS["record"].format("    list(map(train, torch.tensor([1.0, 2.0])))"),
    "Hydra": "sys.argv += ['-m', '+p=1,2']\n"
    + HYDRA["around"].replace("{}", "    p = torch.tensor(cfg.p)\n{}"),
}


@pytest.mark.parametrize(
    ("loop", "end", "save_every"),
    [
        ("tensors", "pass", "100"),
        ("tensors", "pass", "3"),
        ("tensors", "break", "100"),
        ("tensors", "job.stop()", "3"),
        ("map", "pass", "100"),
        ("map under record", "pass", "3"),
        ("Hydra", "break", "3"),
        ("Hydra", "pass", "100"),
    ],
)
def test_trials_that_differ_only_in_their_last_step_are_told_apart(python, tmp_path, loop, end, save_every):
    steps = 8 if end == "pass" else 6
    skip = "if p == 1 and Path('skips').exists(): " + ("continue" if loop == "tensors" else "return")
    parts = {"loss": LAST_STEP.format(steps - 1), "body": f"if step.number == {5 + (end == 'break')}: {end}"}
    first = python(write(tmp_path, ALIKE[loop], **parts, before=skip, save_every=save_every), **slurm(0))
    second = python(tmp_path, **slurm(1))
    assert (second.status, second.printed("began")) == (0, [str(steps)] * 2), second.output
    assert second.printed("model")[0] == first.printed("model")[0] != first.printed("model")[1]
    (tmp_path / "skips").touch()
    refused = python(tmp_path, **slurm(2))
    assert refused.status and "% apart" in refused.output and not refused.printed("model"), refused.output


def test_alike_trials_continue_although_the_first_start_has_died_between_them(python, tmp_path):
    dies = "if p == 2 and os.environ.get('SLURM_RESTART_COUNT') == '0': os._exit(1)"
    parts = {"around": TENSORS, "before": dies, "loss": "p * " + LOSS, "save_every": "100"}
    calm = python(write(tmp_path / "calm", **parts))
    python(write(tmp_path, **parts), **slurm(0))
    second = python(tmp_path, **slurm(1), SLURM_STEPS_LEFT="3")
    third = python(tmp_path, **slurm(2))
    assert third.printed("began") == ["8", saved_step(second)], third.output
    assert third.printed("model") == calm.printed("model")


# Each trial has a process, and reads its rate and ``p`` from a file. No Trainer is given ``p``.
GRID = ["0.01 1", "0.02 1", "0.01 2"]
OF_GRID = {
    "around": MAINS["record"],
    "before": "lr, p = torch.tensor(np.loadtxt('trial'), dtype=torch.float32)",
    "lr": "float(lr)",
    "loss": LOSS + " + p * (step.number > 3) * model.weight.sum()",
}
HIDDEN = {
    "a late penalty": {},
    "a hook": {"loss": LOSS, "more": "after_update=lambda update: model.weight.data.mul_(1 - p / 9)"},
    "break": {"body": "if step.number == 6: break"},
    "stop": {"body": "if step.number == 6: job.stop()"},
    "no first gradient": {"loss": "p * step.number * " + LOSS, "body": "if step.number == 6: break"},
    "a callback": {"around": "def train(_):\n{}\nlist(map(train, [0]))"},
}


def run_trial(python, folder, number, **variables):
    (folder / "trial").write_text(GRID[number])
    return python(folder, **variables)


@pytest.mark.parametrize(("name", "steps"), [*((name, "-1") for name in HIDDEN), ("a late penalty", "5")])
def test_the_third_process_of_a_grid_does_not_take_the_first_model(python, tmp_path, name, steps):
    """The script passes over each trial that it has begun, also if the second had only a few ``steps``."""
    calm = run_trial(python, write(tmp_path / "calm", **OF_GRID | HIDDEN[name]), 2)
    first = run_trial(python, write(tmp_path, **OF_GRID | HIDDEN[name]), 0, **slurm(0))
    run_trial(python, tmp_path, 1, **slurm(0), SLURM_STEPS_LEFT=steps)
    third = run_trial(python, tmp_path, 2, **slurm(1))
    assert calm.printed("model") != first.printed("model")
    if name == "a hook":
        assert third.printed("model") == calm.printed("model"), third.output
    else:
        assert (third.status, third.printed("model")) == (2, []) and "% apart" in third.output, third.output


def test_trials_with_a_process_each_repeat_nothing(python, tmp_path):
    first = run_trial(python, write(tmp_path, **OF_GRID), 0, **slurm(0))
    (kept,) = tmp_path.glob("checkpoints-*/*/step-8-*")
    second = run_trial(python, tmp_path, 1, **slurm(0), SLURM_STEPS_LEFT="5")
    for requeues, began in [(1, ["8", saved_step(second)]), (2, ["8", "8"])]:
        trials = [run_trial(python, tmp_path, number, **slurm(requeues)) for number in (0, 1)]
        assert [(one.status, *one.printed("began")) for one in trials] == [(0, step) for step in began]
        assert trials[0].printed("model") == first.printed("model")
    assert not damage(kept)


@pytest.mark.parametrize("worker", ["threading.Thread", "multiprocessing.get_context('fork').Process"])
def test_a_sweep_that_starts_a_worker_for_each_trial_gets_its_models_again(python, tmp_path, worker):
    around = "import multiprocessing, threading\ndef train(lr):\n{}\nfor lr in (0.01, 0.02):\n"
    around += f"    trial = {worker}(target=train, args=[lr]); trial.start(); trial.join()"
    first, second = (python(write(tmp_path, around, lr="lr"), **slurm(requeues)) for requeues in (0, 1))
    assert second.printed("began") == ["8", "8"], second.output
    assert second.printed("model") == first.printed("model")


def test_a_restart_with_a_mistyped_rate_costs_a_stopped_job_nothing(python, tmp_path):
    write(tmp_path, **OF_GRID, interruption="job.stop()", body="assert lr < 0.015")
    first = run_trial(python, tmp_path, 0, **slurm(0), SLURM_STEPS_LEFT="5")
    assert (first.status, run_trial(python, tmp_path, 1, **slurm(1)).status) == (0, 1)
    third = run_trial(python, tmp_path, 0, **slurm(2))
    assert third.status == 0 and int(*third.printed("began")) >= 5, third.output


def test_a_job_that_breaks_at_once_after_a_smoke_run_loses_nothing(python, tmp_path):
    body = "if not step.warm_up and step.number >= int(Path('last').read_text()): break"
    (write(tmp_path, **OF_GRID, body=body) / "last").write_text("9")
    run_trial(python, tmp_path, 1, **slurm(0))
    (tmp_path / "last").write_text("5")
    starts = [run_trial(python, tmp_path, 0, **slurm(requeues)) for requeues in range(3)]
    assert [one.printed("began") for one in starts] == [["0"], ["5"], ["5"]], starts[-1].output


def test_trials_with_a_process_each_continue_after_the_first_was_preempted(python, tmp_path):
    write(tmp_path, MAINS["record"], lr="float(os.environ['RATE'])", save_every="1", body="time.sleep(0.1)")
    python(tmp_path, **slurm(0), RATE="0.01", SLURM_STEPS_LEFT="1")
    first, second = ([python(tmp_path, **slurm(n), RATE=rate) for rate in ("0.01", "0.02")] for n in (1, 2))
    for trained, taken in zip(first, second, strict=True):
        assert (taken.status, taken.printed("began")) == (0, ["8"]), taken.output
        assert taken.printed("model") == trained.printed("model")


def test_a_variable_that_is_new_at_each_start_selects_no_trial(python, tmp_path):
    parts = OF_GRID | {"initialise": "run = os.environ['RUN']"}
    calm = run_trial(python, write(tmp_path / "calm", **parts), 2, RUN="calm")
    write(tmp_path, **parts)
    *_, third = (run_trial(python, tmp_path, n, **slurm(n // 2), RUN="abc"[n]) for n in range(3))
    assert third.printed("model") == calm.printed("model"), third.output


def test_named_trials_with_a_process_each_repeat_nothing(python, tmp_path):
    write(tmp_path, **OF_GRID, more="job=f'lr{lr:.2f}-p{p:.0f}'")
    for requeues, began in enumerate("08"):
        for number in (0, 2):
            assert run_trial(python, tmp_path, number, **slurm(requeues)).printed("began") == [began]


def test_two_stages_under_a_decorator_repeat_nothing(python, tmp_path):
    write(tmp_path, "def fit(lr):\n{}\n" + MAINS["record"].format("    fit(0.01)\n    fit(0.02)"), lr="lr")
    first = python(tmp_path, **slurm(0), SLURM_STEPS_LEFT="13")
    second = python(tmp_path, **slurm(1))
    assert (second.status, second.printed("began")) == (0, ["8", saved_step(first)]), second.output


def test_a_trainer_with_a_name_copies_no_weights(python, tmp_path):
    trap = "import ftruntime.train.admission._repeated_step as module; del module.copy_weights"
    ended = python(write(tmp_path, before=trap, more="job='mine'"), **slurm(0))
    assert ended.status == 0, ended.output


@pytest.mark.parametrize("is_teacher", [False, True])
def test_a_trial_stores_large_frozen_weights_only_if_they_change(python, tmp_path, is_teacher):
    model = "nn.Sequential(nn.Linear(8, 400), nn.Linear(400, 400).requires_grad_(False))"
    hook = "after_update=lambda update: model[1].weight.data.mul_(0.9)" * is_teacher
    python(write(tmp_path, TENSORS, model=model, lr="float(p) / 99", more=hook, save_every="100"), **slurm(0))
    assert [file.stat().st_size > 640_000 for file in tmp_path.glob("*/trial-*/*")] == [is_teacher] * 2
    second = python(tmp_path, **slurm(1))
    assert (second.status, second.printed("began")) == (0, ["0" if is_teacher else "8"] * 2), second.output
    assert "has not tested" not in second.output


def test_alike_trials_whose_recorded_step_is_damaged_lose_nothing_by_the_remedy(python, tmp_path):
    parts = {"around": TENSORS, "loss": "p * " + LOSS}
    calm = python(write(tmp_path / "calm", **parts))
    first = python(write(tmp_path, **parts), **slurm(0), SLURM_STEPS_LEFT="10")
    (finished,) = tmp_path.glob("checkpoints-*/*/step-8-*")
    os.truncate(*tmp_path.glob("*/trial-*/*"), 100)
    refused = python(tmp_path, **slurm(1))
    assert refused.status == 2 and re.search(f"{finished.name}.*BEGIN_WITH", refused.output), refused.output
    second = python(tmp_path, **slurm(0, 8), FTHSDP_BEGIN_WITH=str(finished))
    assert second.printed("began") == ["8", saved_step(first)], second.output
    assert second.printed("model") == calm.printed("model")


@pytest.mark.parametrize("names_newest", [False, True])
def test_a_sweep_outside_slurm_continues_twice(python, tmp_path, names_newest):
    calm = python(write(tmp_path / "calm", **SWEEPS["seeds"][0]))
    ended = python(write(tmp_path, **SWEEPS["seeds"][0]), SLURM_STEPS_LEFT="13")
    for steps in ("8", "-1"):
        newest = max(tmp_path.glob("checkpoints-*/*/step-*/recorded.json"), key=os.path.getmtime).parent
        given = str(newest) * names_newest
        saved, ended = saved_step(ended), python(tmp_path, SLURM_STEPS_LEFT=steps, FTHSDP_BEGIN_WITH=given)
    assert ended.printed("began") == ["8", "8", saved], ended.output
    assert ended.printed("model") == calm.printed("model")


@pytest.mark.parametrize(
    ("model", "end"), [("fully_shard(nn.Linear(8, 128), mesh=mesh)", "8"), ("nn.Linear(8, 128)", "5")]
)
def test_two_ranks_test_a_trial_together(python, tmp_path, model, end):
    ranks = """
from torch.distributed.fsdp import fully_shard
import fthsdp
sys.stdout.reconfigure(write_through=False)  # with PYTHONUNBUFFERED, the ranks would mix their lines
os.environ["RANK"] = os.environ["LOCAL_RANK"] = "0" if os.fork() else "1"
mesh = fthsdp.replica_mesh()
for scale in torch.tensor([1.0, 2.0])[Path("passes-over").exists() :]:
{}
if os.environ["RANK"] == "0":
    os.wait()
"""
    write(tmp_path, ranks, model=model, loss="scale * " + LOSS, body=f"if step.number == {end}: break")

    def start(requeues):
        group = {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "GLOO_SOCKET_IFNAME": "lo"}
        return python(
            tmp_path, **slurm(requeues), **group, MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free_port())
        )

    first, second = start(0), start(1)
    assert (second.status, second.printed("began")) == (0, [end] * 4), second.output
    assert sorted(first.printed("model")) == sorted(second.printed("model"))
    (tmp_path / "passes-over").touch()
    assert "50% apart" in start(2).output
    for position, has_weights in enumerate([True, "fully_shard" in model]):
        sizes = [file.stat().st_size for file in tmp_path.glob(f"*/trial-*/rank-0000{position}.shard")]
        assert [size > 2000 for size in sizes] == [has_weights] * 2, "the ranks store one copy together"


def test_all_trials_begin_with_a_named_checkpoint_of_another_script(python, tmp_path):
    python(write(tmp_path, interruption="job.stop()"), SLURM_STEPS_LEFT="5")
    (base,) = map(str, tmp_path.glob("checkpoints-*/*/step-5-*"))
    rates = python(write(tmp_path, "for lr in (0.1, 0.2):\n{}", lr="lr"), FTHSDP_BEGIN_WITH=base)
    assert rates.printed("began") == ["5", "5"] and len(set(rates.printed("model"))) == 2
    seeds = python(write(tmp_path, **SWEEPS["seeds"][0]), FTHSDP_BEGIN_WITH=base)
    assert (seeds.status, seeds.printed("began")) == (2, ["5"]), "all would end with one model"


def test_a_named_checkpoint_is_not_given_to_the_next_seed_of_a_batch_script(python, tmp_path):
    write(tmp_path, seed="torch.manual_seed(int(sys.argv[1]))")
    python(tmp_path, "1", **slurm(0), SLURM_STEPS_LEFT="5")
    (saved,) = map(str, tmp_path.glob("checkpoints-*/*/step-3-*"))
    assert [python(tmp_path, seed, **slurm(0, 8), FTHSDP_BEGIN_WITH=saved).status for seed in "12"] == [0, 2]


# Each weight reaches its limit only after the first steps.
CLAMPS = {
    "a temperature": "model.bias.data.clamp_(max=0.03)",
    "a matrix": "model.weight.data.clamp_(-0.02, 0.02)",
}


@pytest.mark.parametrize("interruption", ["sigterm()", "break"])
@pytest.mark.parametrize("weight", CLAMPS)
def test_a_loop_that_clamps_a_weight_saves_and_resumes(python, tmp_path, weight, interruption):
    zeros = "for weight in model.parameters(): nn.init.zeros_(weight)"
    parts = {"model": "nn.Linear(8, 16)", "initialise": zeros, "lr": "0.1", "body": CLAMPS[weight]}
    calm = python(write(tmp_path / "calm", **parts))
    python(write(tmp_path, **parts, interruption=interruption), **slurm(0), SLURM_STEPS_LEFT="6")
    second = python(tmp_path, **slurm(1))
    assert int(second.printed("began")[0]) >= 5, second.output
    assert (second.status, second.printed("model")) == (0, calm.printed("model"))


BAR = "__import__('tqdm').tqdm(job.steps(until=8))"


@pytest.mark.parametrize("steps", [PARTS["steps"], BAR, f"(kept := {BAR})"], ids=["plain", "bar", "kept bar"])
@pytest.mark.parametrize("end", ["break", "return", "raise ValueError"])
def test_only_a_save_after_an_error_is_a_candidate(python, tmp_path, steps, end):
    write(tmp_path, "def main():\n{}\nmain()", steps=steps, interruption=end, after="raise KeyError")
    python(tmp_path, SLURM_STEPS_LEFT="5")
    (saved,) = tmp_path.glob("checkpoints-*/*/step-4-*")
    assert saved.name.endswith("-candidate") == (saved / "suspect").exists() == end.startswith("raise")


def test_weights_that_an_export_has_changed_after_a_break_are_not_saved(python, tmp_path):
    parts = {"model": "nn.Linear(8, 16)", "steps": f"(kept := {BAR})", "after": "model.weight.data.zero_()"}
    python(write(tmp_path, "def main():\n{}\nmain()", **parts, interruption="break"), SLURM_STEPS_LEFT="5")
    assert [path.parent.name[:6] for path in tmp_path.glob("*/*/step-*/recorded.json")] == ["step-3"]


def test_weights_that_the_loop_swaps_only_before_its_break_are_not_saved(python, tmp_path):
    swap = "model.weight.data.zero_(); break"
    ran = python(write(tmp_path, model="nn.Linear(8, 16)", interruption=swap), SLURM_STEPS_LEFT="5")
    assert "changed weight outside an update" in ran.output and ran.printed("model")
    assert "tried again" not in ran.output
    assert [path.parent.name[:6] for path in tmp_path.glob("*/*/step-*/recorded.json")] == ["step-3"]


def test_a_repeated_error_does_not_cost_the_save_after_a_break(python, tmp_path):
    outage = "if step.number == 6 and os.environ.get('SLURM_OUTAGE'): raise RuntimeError"
    write(tmp_path, save_every="100", body=outage, interruption="break")
    python(tmp_path, **slurm(0), SLURM_STEPS_LEFT="5")
    assert [python(tmp_path, **slurm(count), SLURM_OUTAGE="1").status for count in (1, 2)] == [1, 1]
    assert python(tmp_path, **slurm(3)).printed("began") == ["4"]


@pytest.mark.parametrize(("kind", "is_seeded"), [("bytes", True), ("length", True), ("bytes", False)])
def test_the_scripts_frozen_weights_replace_a_damaged_file_if_they_are_the_same(
    python, tmp_path, kind, is_seeded
):
    parts = {"model": "nn.Sequential(nn.Linear(8, 400), nn.Linear(400, 400).requires_grad_(False))"}
    write(tmp_path, **parts, seed=PARTS["seed"] * is_seeded)
    python(tmp_path, **slurm(0), SLURM_STEPS_LEFT="5")
    with max(tmp_path.glob("checkpoints-*/*/step-3-*/*.distcp"), key=os.path.getsize).open("r+b") as shared:
        shared.seek(300_000)
        shared.write(b"xx") if kind == "bytes" else shared.truncate()
    second = python(tmp_path, **slurm(1))
    assert "is damaged" in second.output and second.status == (0 if is_seeded else 2), second.output
    if is_seeded:
        assert second.printed("model") == python(write(tmp_path / "calm", **parts)).printed("model")
        assert not damage(*tmp_path.glob("checkpoints-*/*/step-8-*"))
