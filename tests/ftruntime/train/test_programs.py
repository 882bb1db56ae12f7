"""Scripts that Slurm or the launcher starts in unusual ways give the model of the plain loop."""

import contextlib
import json
import os
import subprocess
import sys

import pytest
import torch

from tests.ftruntime.train.alone import Site
from tests.processes import FTHSDP

pytestmark = pytest.mark.slow
PROGRAM = """
import json, os, sys, torch, fthsdp
from pathlib import Path
from torch.utils.data import DataLoader

def train(name, penalty=0.0, rows=torch.ones(64, 1), dies=False, **more):
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    job = fthsdp.Trainer(model, optimizer, DataLoader(rows, 2), save_every=2, **more)
    first = job.step
    for step in job.steps(until=6):
        if dies and step.number == 4:
            sys.exit(1)
        for x in step:
            step.backward((model(x) - 1).square().mean() + penalty * model.weight.square().sum())
    Path(f"result-{name}").write_text(json.dumps([job.me.ranks, first, model.weight.item()]))

task = int(os.environ.get("SLURM_PROCID", 0))
"""
SRUN = {
    "SLURM_JOB_ID": "7",
    "SLURM_STEP_NUM_TASKS": "2",
    "SLURM_STEP_NUM_NODES": "1",
    "SLURM_STEP_NODELIST": "localhost",
}


def plain_loop(penalty):
    weight = torch.zeros((), requires_grad=True)
    for _ in range(6):
        weight = weight - 0.1 * torch.autograd.grad((weight - 1) ** 2 + penalty * weight**2, weight)[0]
    return pytest.approx(weight.item())


@pytest.fixture
def site(tmp_path):
    with contextlib.closing(Site(tmp_path, GLOO_SOCKET_IFNAME="lo")) as made:
        yield made


def command(site, main):
    (site.folder / "train.py").write_text(PROGRAM + main)
    return sys.executable, "train.py"


def results(site):
    return [json.loads(file.read_text()) for file in sorted(site.folder.glob("result-*"))]


APART = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}


@pytest.mark.parametrize(
    ("main", "variables", "ranks", "penalties"),
    [
        pytest.param("train(task, penalty=(0.0, 1.0)[task])", APART, 1, (0, 1), id="apart"),
        pytest.param("fthsdp.job_size(); fthsdp.replica_mesh(); train(task)", {}, 2, (0, 0), id="a mesh"),
        pytest.param("train(task)", {}, 0, (), id="neither"),
        pytest.param("fthsdp.job_size(); train(task)", {}, 0, (), id="only the size"),
    ],
)
@pytest.mark.forks
def test_the_tasks_of_srun_must_say_whether_they_form_a_replica(site, main, variables, ranks, penalties):
    words = command(site, main)
    for task in "01":
        site.start(*words, **SRUN, **variables, SLURM_PROCID=task, SLURM_LOCALID=task)
    assert [bool(status) for status in site.statuses()] == [not ranks] * 2, site.output
    assert ranks or ("replica_mesh()" in site.output and "RANK=0 WORLD_SIZE=1" in site.output)
    assert results(site) == [[ranks, 0, plain_loop(penalty)] for penalty in penalties]


def test_a_script_in_an_interactive_shell_of_srun_trains_alone(site):
    shell = {
        "SLURM_PROCID": "0",
        "SLURM_LOCALID": "0",
        "SLURM_PTY_PORT": "1",
        "SLURM_TASK_PID": str(os.getpid()),
    }
    ours, theirs = os.openpty()
    with open(ours), open(theirs) as terminal:
        words = command(site, "fthsdp.replica_mesh(); train(0)")
        subprocess.run(words, cwd=site.folder, env=site.variables | SRUN | shell, stdin=terminal, timeout=240)
    assert results(site) == [[1, 0, plain_loop(0)]]


@pytest.mark.forks
def test_a_requeued_sweep_resumes_each_trial_and_gives_its_model(site):
    main = """
for penalty in (0, 1, 2):
    if not Path(f"result-{penalty}").exists():
        dies = (penalty, os.environ["SLURM_RESTART_COUNT"]) == (1, "0")
        train(penalty, penalty, dies=dies, job=f"penalty-{penalty}")
"""
    for count, status in (("0", 1), ("1", 0)):
        site.start(*command(site, main), SLURM_JOB_ID="7", SLURM_RESTART_COUNT=count)
        assert site.statuses() == [status], site.output
    assert results(site) == [[1, first, plain_loop(penalty)] for penalty, first in enumerate((0, 4, 0))]


@pytest.mark.forks
def test_data_without_a_seed_is_refused(site):
    _, script = command(site, "train(os.environ['FTHSDP_REPLICA'], rows=torch.randn(64, 1))")
    site.start(*FTHSDP, "launch", "--replicas=2", "--", script)
    assert site.statuses() == [1] and "same_data" in site.output and not results(site), site.output
