"""The forked jobs of ``test_admission.py``: ``python -m tests.ftruntime.train.admission_jobs FOLDER
NAME...``."""

import itertools
import os
import shutil
import signal
import sys
import time
from functools import partial
from pathlib import Path

import torch
from msgspec.structs import replace
from torch import nn
from torch.distributed import pipelining
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import parallel
from torch.utils.data import DataLoader, TensorDataset

from fthsdp import Trainer, replica_mesh
from ftruntime.train import configure
from tests.ftruntime.forked_jobs import TIMEOUTS

from .jobs import launch, wait_for
from .scripts import loader, loss_of, network


def where():
    return int(os.environ["FTHSDP_REPLICA"]), int(os.environ["FTHSDP_LIFE"])


def until_it_returns(job, dying=0):
    """Life ``dying`` of replica 1 dies in its third step, and the job ends when a later life has trained."""
    trained = 0
    for step in job.steps(10**6):
        yield step
        if step.warm_up:
            continue
        Path("trained").touch()
        trained += 1
        if where() == (1, dying) and trained == 3:
            os.kill(os.getpid(), signal.SIGKILL)
        if job.me.replica == 1 and job.me.life > dying:
            job.stop()
        time.sleep(0.05)


def faulty_hosts():
    """In bfloat16, lives 0, 2 and 3 of replica 1 are 30% off in one layer, and the last always alike. The
    others have noise in the last bits."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 32), nn.Tanh(), nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 1))
    passes = itertools.cycle([0, 1])

    def spoilt(gradient):
        if where() == (1, 3):
            return gradient * 1.3
        size = 0.3 if where() in [(1, 0), (1, 2)] else torch.finfo(torch.bfloat16).eps / 4
        draws = torch.Generator().manual_seed(2 * where()[0] + next(passes))
        return gradient * (1 + size * torch.randn(gradient.shape, generator=draws))

    model[2].weight.register_hook(spoilt)
    job = Trainer(model, torch.optim.SGD(model.parameters(), 0.001), loader())
    for step in until_it_returns(job, dying=1):
        for x, y in step:
            with torch.autocast("cpu"):
                loss = loss_of(model, x, y)
            step.backward(loss)
        if not step.warm_up and job.me.replica == 1:
            print(f"life {job.me.life} trains")


class Augmented:
    """Adds noise that depends on the sample and on the replica."""

    def __init__(self):
        self._samples = loader().dataset

    def __len__(self):
        return len(self._samples)

    def __getitem__(self, index):
        x, y = self._samples[index]
        draws = torch.Generator().manual_seed(2 * index + where()[0])
        return x + torch.randn(4, generator=draws) / 10, y


def seeded_by_replica(data, config=None):
    model = network(nn.Dropout(0.5))
    job = Trainer(model, torch.optim.SGD(model.parameters(), 0.001), data, config=config)
    for step in until_it_returns(job):
        for x, y in step:
            torch.manual_seed(2 * step.number + job.me.replica)
            step.backward(loss_of(model, x, y))


def augmented(folder):
    """Replica 1 is killed, and then the whole job is started again."""
    for _ in range(2):
        launch(lambda: seeded_by_replica(DataLoader(Augmented(), 4)), folder)


def late():
    """Replica 0 begins the job alone."""
    if where() == (1, 0):
        wait_for("trained")
    seeded_by_replica(loader(), {"timeouts": replace(TIMEOUTS, start_grace=0.1)})


def wrong_rank(layout):
    """In bfloat16, the last rank of replica 1 has one layer's gradient 30% off in its starts 0 and 2."""
    mesh = replica_mesh()
    model = network()
    if where() in [(1, 0), (1, 2)] and mesh.get_rank() == mesh.size() - 1:
        model[0].register_forward_hook(lambda module, inputs, y: y * 1.3 - y.detach() * 0.3)
    if layout == "fsdp":
        fully_shard(model, mesh=mesh)
    job = Trainer(model, torch.optim.AdamW(model.parameters(), 0.001), loader())
    for step in until_it_returns(job, dying=1):
        for x, y in step:
            with torch.autocast("cpu"):
                loss = loss_of(model, x, y)
            step.backward(loss)
        if not step.warm_up and job.me.replica == 1:
            print(f"life {job.me.life} trains")


def short(until, factor=1.0, data=None, **config):
    model = network()
    updates = []
    optimizer = torch.optim.SGD(model.parameters(), 0.001)
    job = Trainer(model, optimizer, data or loader(), after_update=updates.append, config=config)
    for step in job.steps(until):
        for x, y in step:
            step.backward(loss_of(model, x, y) * factor)
    print(f"replica {job.me.replica} has updated {[update.step for update in updates]}")


def resumed(folder):
    """The job continues without baselines, with damaged ones, with another loss at all replicas that no
    file shows, and then with one wrong host."""
    both = partial(short, min_replicas=2)
    launch(partial(both, 1), folder)
    (baselines,) = folder.glob("checkpoints/*/baselines")
    shutil.rmtree(baselines)
    launch(partial(both, 2), folder)
    (baselines / "0-0.json").write_text("{")
    launch(partial(both, 3), folder)
    launch(partial(both, 4, 2.0), folder)
    launch(lambda: both(5, 3.0 if where() == (0, 4) else 2.0), folder)


def unseeded_data(folder):
    def script(seeded, **config):
        draws = torch.Generator().manual_seed(0 if seeded else os.getpid())
        rows = torch.randn(64, 4, generator=draws)
        short(2, data=DataLoader(TensorDataset(rows, rows[:, :1]), 4), **config)

    def refused_in_the_first_warm_up():
        if where()[0] == 0:
            nn.Module.__call__ = lambda *_: signal.pause()  # it has noted its settings, and never joins
        while where()[0] and not Path("journals/job.json").exists():
            time.sleep(0.01)
        script(False)

    folder.mkdir()
    launch(partial(script, False), folder / "refused", replicas=3)
    launch(refused_in_the_first_warm_up, folder / "mended")
    launch(partial(script, True), folder / "mended")
    launch(partial(script, False), folder / "accepted")
    launch(partial(script, False, same_data=False), folder / "accepted")


def counted(job, train):
    """Print each microbatch that a returning life computes after its warm-up, and throws away."""
    for attempt, step in enumerate(until_it_returns(job)):
        for x, y in step:
            train(step, x, y)
            if step.warm_up and attempt and where() == (1, 1) and job.me.position == 0:
                print(f"proves attempt {attempt}")


def edit_at_restart():
    sys.argv += ["--verbose"] * where()[1]


def named_losses():
    edit_at_restart()
    replica_mesh()
    model = network()

    def train(step, x, y):
        step.backward(loss_of(model, x, y), name="all")
        step.backward(model(x).square().mean(), name="head")

    optimizer = torch.optim.SGD(model.parameters(), 0.001)
    losses = {"all": model, "head": model[-1]}
    counted(Trainer(model, optimizer, loader(), accumulation=3, losses=losses), train)


def pipeline():
    edit_at_restart()
    mesh = replica_mesh(pp=2)
    rank = mesh.get_local_rank()
    model = network()[2:] if rank else network()[:2]
    stage = pipelining.PipelineStage(model, rank, 2, torch.device("cpu"), group=mesh.get_group())
    schedule = pipelining.ScheduleGPipe(stage, 2, nn.MSELoss(reduction="sum"), scale_grads=False)

    def train(step, x, y):
        losses = []
        schedule.step(*([] if rank else [x]), target=y, losses=losses)
        step.record(sum(losses))

    optimizer = torch.optim.SGD(model.parameters(), 0.001)
    counted(Trainer(model, optimizer, loader(), mesh=mesh, accumulation=3), train)


def on_axes(axes, until):
    mesh = replica_mesh(**dict.fromkeys(axes, 2))
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4))
    plan = {"0": parallel.ColwiseParallel(), "2": parallel.RowwiseParallel()}
    fully_shard(parallel.parallelize_module(model, mesh["tp"], plan), mesh=mesh["dp"])
    job = Trainer(model, torch.optim.AdamW(model.parameters(), 0.05), loader(), mesh=mesh)
    for step in job.steps(until):
        for x, _ in step:
            step.backward(loss_of(model, x, x.flip(1)))
    weights = {name: param.detach().full_tensor() for name, param in model.named_parameters()}
    if job.is_main:
        torch.save(weights, "weights.pt")


def swapped_axes(folder):
    folder.mkdir()
    runs = [("undisturbed", "dp tp", 4), ("swapped", "dp tp", 2), ("swapped", "tp dp", 4)]
    for name, axes, until in runs:
        launch(partial(on_axes, axes.split(), until), folder / name, replicas=1, ranks=4)


JOBS = {
    "faulty_hosts": partial(launch, faulty_hosts, tries=9),
    "wrong_copy": partial(launch, partial(wrong_rank, "copies"), replicas=3, ranks=2, tries=9),
    "wrong_shard": partial(launch, partial(wrong_rank, "fsdp"), replicas=3, ranks=2, tries=9),
    "resumed": resumed,
    "unseeded_data": unseeded_data,
    "augmented": augmented,
    "late": partial(launch, late),
    "named_losses": partial(launch, named_losses, ranks=2),
    "pipeline": partial(launch, pipeline, ranks=2),
    "swapped_axes": swapped_axes,
}

if __name__ == "__main__":
    torch.set_num_threads(1)
    configure.DEFAULTS.update(timeouts=TIMEOUTS, stragglers="ignore")
    for name in sys.argv[2:]:
        JOBS[name](Path(sys.argv[1]).resolve() / name)
