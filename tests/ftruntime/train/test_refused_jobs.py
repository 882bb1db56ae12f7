"""A new job that would train a wrong model ends in all replicas, and starts in its folder when mended."""

import contextlib
import io

import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import save_file
from torch.utils.data import DataLoader

from fthsdp import ConfigError, Trainer
from tests.processes import Processes

SCRIPT = """
import math, os, torch, torch.distributed as dist
import torch.distributed._functional_collectives as funcol
from torch.distributed.nn.functional import all_gather
from torch.distributed.tensor import Shard, distribute_tensor
from fthsdp import Trainer, job_size, replica_mesh

torch.manual_seed(0)
model, options = torch.nn.Sequential(torch.nn.Linear(4, 4)), dict()
{before}
loader = torch.utils.data.DataLoader(torch.randn(256, 4), 4)
job = Trainer(model, torch.optim.SGD(model.parameters(), 0.1), loader, **options)
for step in job.steps(until=3):
    for x in step:
        y = model[0](x)
        {body}
        step.backward(y.square().mean())
if job.is_main:
    open("trained", "w").close()
"""
MEANT = "options['within_replica'] = True"
BEST = "if job.is_main and y.sum() < best: best = y.sum().item(); torch.save(model, 'best.pt')"
# The ranks of a replica, what comes before the Trainer, the body, a part of the refusal, and the mended line.
REFUSED = {
    "world size": (1, "size = int(os.environ['WORLD_SIZE'])", "pass", "line 10 of train.py", "job_size()"),
    "features": (2, "replica_mesh()", "y = torch.cat(all_gather(y))", "shape [4, 4]", MEANT),
    "one rank's features": (
        1,
        "mesh = replica_mesh()",
        "funcol.all_gather_tensor(x, 0, mesh)",
        "[4, 4]",
        MEANT,
    ),
    "SyncBatchNorm": (1, "model.append(torch.nn.SyncBatchNorm(4, affine=False))", "pass", "'1'", MEANT),
    # Which of two checks finds it depends on whether the main replica had time for a warm-up.
    "only the main rank": (1, "best = math.inf", BEST, "=['best']", "options['may_reset'] = ['best']"),
}


def launch(job, ranks, before, body):
    (job.folder / "train.py").write_text(SCRIPT.format(before=before, body=body))
    return job.exit_status(job.fthsdp("launch", "--replicas=2", f"--ranks={ranks}", "--", "train.py"))


@pytest.mark.slow
@pytest.mark.forks
@pytest.mark.parametrize("case", REFUSED)
def test_a_refusal_ends_all_replicas_and_the_mended_script_starts(case, tmp_path):
    ranks, before, body, named, mended = REFUSED[case]
    with Processes(tmp_path) as job:
        assert launch(job, ranks, before, body) == 1 and named in job.output, job.output
        assert "Traceback" not in job.output and "restart 1" not in job.output
        assert not (tmp_path / "trained").exists() and not any(tmp_path.rglob("step-*"))
        assert launch(job, ranks, f"{before}\n{mended}", body) == 0, job.output
        assert (tmp_path / "trained").exists()


@pytest.mark.slow
@pytest.mark.forks
def test_gathers_of_tensor_context_and_expert_parallelism_are_spared(tmp_path):
    gather = "dist.all_gather(list(torch.zeros(2, 4, 4)), x, group=mesh.get_group())"
    split = "torch.nn.Parameter(distribute_tensor(torch.ones(4), mesh, [Shard(0)]))"
    for name in "tp", "cp", "ep":
        body = gather if name == "cp" else f"{gather}; y = y * model.split.full_tensor()"
        with Processes(tmp_path / name) as job:
            before = f"options['mesh'] = mesh = replica_mesh({name}=2); split = {split}"
            before += "" if name == "cp" else "; model.split = split"
            assert launch(job, 2, before, body) == 0, job.output


PHASES = """
import torch
from fthsdp import Trainer
torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
for phase in 1, 2:
    job = Trainer(model, torch.optim.SGD(model.parameters()), torch.utils.data.DataLoader(torch.ones(64, 4)))
    for step in job.steps(until=2):
        for x in step:
            step.backward(model(x).square().mean())
    if job.is_main:
        torch.save(model.state_dict(), f"phase-{{phase}}.pt")
    if {condition}:
        torch.nn.init.zeros_(model.bias)
"""


@pytest.mark.slow
@pytest.mark.forks
def test_a_change_of_the_model_between_phases_is_refused_if_only_the_main_rank_makes_it(tmp_path):
    with Processes(tmp_path) as job:
        for condition, status in ("job.is_main", 1), ("True", 0):
            (tmp_path / "train.py").write_text(PHASES.format(condition=condition))
            launcher = job.fthsdp("launch", "--replicas=2", "--folder=run", "--", "train.py")
            assert job.exit_status(launcher) == status, job.output
            assert "changes bias only under job.is_main" in job.output
            assert (tmp_path / "phase-2.pt").exists() == (not status)


def train(body, accumulation=1):
    model = torch.nn.Linear(4, 4)
    loader = DataLoader(torch.ones(16, 4), 2)
    job = Trainer(model, torch.optim.SGD(model.parameters()), loader, accumulation=accumulation)
    for step in job.steps(until=2):
        for x in step:
            body(job, step, model, model(x).square().mean())


def into_open_file(state, path):
    with io.FileIO(path, "a") as file:
        torch.save(state, file)


@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.filterwarnings("ignore:Detected an existing checkpoint")
@pytest.mark.parametrize(
    "save", [torch.save, into_open_file, save_file, lambda state, path: dcp.save(state, checkpoint_id=path)]
)
def test_a_save_in_the_warm_up_is_refused_before_it_writes(save, tmp_path):
    def saving(is_due):
        def body(job, step, model, loss):
            if is_due(job):
                save(model.state_dict(), tmp_path / "model")
            step.backward(loss)

        return body

    def written():
        return sum(file.stat().st_size for file in tmp_path.rglob("*") if file.is_file())

    with pytest.raises(ConfigError, match=r"saves \S+/model in its warm-up.*job\.is_main"):
        train(saving(lambda job: True))
    assert not written()
    train(saving(lambda job: job.is_main))
    assert written()


@pytest.mark.parametrize("saved", ["x", "{'rows': [x]}", "[x, loss]", "[]", "[x, []]", "2 * x"])
def test_the_warm_up_may_save_only_its_batch(saved, tmp_path):
    model, rows = torch.nn.Linear(4, 4), torch.arange(64.0).view(16, 4)
    is_batch = saved in ("x", "{'rows': [x]}")
    with contextlib.nullcontext() if is_batch else pytest.raises(ConfigError, match="in its warm-up"):
        for step in Trainer(model, torch.optim.SGD(model.parameters()), DataLoader(rows, 2)).steps(until=2):
            for x in step:
                step.backward(loss := model(x).mean())
                if step.number == 0:
                    torch.save(eval(saved, {"x": x, "loss": loss}), tmp_path / "first.pt")
    found = [torch.load(file) for file in tmp_path.iterdir()]
    torch.testing.assert_close(found, [eval(saved, {"x": rows[:2]})] if is_batch else [])


def test_a_loss_that_is_still_divided_by_the_accumulation_is_refused():
    with pytest.raises(ConfigError, match=r"divided by 4.*\* 0\.25"):
        train(lambda job, step, model, loss: step.backward(loss / 4), accumulation=4)
    train(lambda job, step, model, loss: step.backward(loss * 0.25), accumulation=4)
