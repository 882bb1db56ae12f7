"""Jobs whose replicas shrink: ``python -m tests.ftruntime.train.shrinking FOLDER NAME...`` runs and judges
them."""

import contextlib
import os
import signal
import sys
import time
from functools import partial
from itertools import pairwise
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed._functional_collectives import all_reduce
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.distributed.tensor.parallel import ColwiseParallel
from torch.nn import functional as F
from torch.testing import assert_close

from examples.shrink import VOCABULARY, Block, sequences, transformer
from fthsdp import Trainer, replica_mesh
from tests.ftruntime.forked_jobs import TIMEOUTS, run_job
from tests.ftruntime.train import padded_model
from tests.ftruntime.train import shrink_jobs as jobs
from tests.ftruntime.train.shrink_jobs import Case

from .scripts import loader, loss_of, network, two_optimizers


def fsdp(folder):
    """The leader's GPU is lost and returns. Shards are uneven, and the last pass of a step has a filler."""
    jobs.run(Case("dp=-1", 20, 3, 2, kills={(1, 0): (0, 2)}, repair=2, patient=True), folder)
    assert [ranks for ranks, _ in jobs.lives(folder)] == [3, 2, 3]
    samples = jobs.samples_by_step(folder)
    assert samples == [list(range(first, first + 12)) for first in range(0, 240, 12)]
    assert jobs.difference(jobs.saved(folder), jobs.plain(samples)) < 1e-5
    assert not {"equality", "shrinking"} & set(jobs.checked(folder)["not_exercised"])


def tp(folder):
    """The only replica is shrunk: it saves on a notice, reads that again, and exports its optimizer."""

    def notice(case, folder, job, step):
        if job.me.life == 1 and step.number:
            os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(1)

    def script(case, folder):
        jobs.keep_pace = notice
        jobs.train(case, folder)

    jobs.run(Case("tp=-1", 6, 3, 1, kills={(0, 0): (0, 1)}), folder, script)
    (ranks, before), (ranks_after, after) = jobs.lives(folder, 0)
    assert (ranks, ranks_after, before + after) == (2, 2, [1, 2, 3, 4, 5, 6])
    model, optimizer, is_main = torch.load(folder / "exported-0.pt")
    assert is_main and jobs.difference(model, jobs.plain(jobs.samples_by_step(folder))) < 1e-5
    state = {
        name: {k: torch.zeros_like(v) for k, v in each.items()} for name, each in optimizer["state"].items()
    }
    jobs.dcp.load({"optimizer": {"state": state}}, checkpoint_id=jobs.newest(folder / "checkpoints"))
    assert_close((model, optimizer["state"]), (jobs.saved(folder), state), atol=0, rtol=0)


def other_heads(folder):
    """With a fixed number of heads at each rank, fewer ranks compute another function."""

    def script(case, folder):
        Block.split = lambda self, x: x.unflatten(-1, (2, -1)).transpose(1, 2)
        jobs.train(case, folder)

    jobs.run(Case("tp=-1", 2, 2, 1, kills={(0, 0): (1, 1)}), folder, script)
    assert jobs.lives(folder, 0) == [(2, [1, 2])]
    assert "starts with all ranks: the gradient of" in (folder / "output").read_text()


class Seldom(nn.Module):
    """Has two parameters that only rows with the first token 0 use. Only one FSDP rank holds ``gain``."""

    def __init__(self):
        super().__init__()
        self.body = transformer()
        self.bias, self.gain = nn.Parameter(torch.linspace(-1, 1, VOCABULARY)), nn.Parameter(torch.ones(1))

    def forward(self, x):
        logits, is_rare = self.body(x), x[:, :1, None] == 0
        return logits + is_rare * self.bias * self.gain if is_rare.any() else logits


def _trains_seldom(run, folder):
    with mock.patch.multiple(jobs, transformer=Seldom, distributed=lambda m, mesh: fully_shard(m, mesh=mesh)):
        run()
        samples = jobs.samples_by_step(folder)
        uses = [bool((sequences()[numbers][0][:, 0] == 0).any()) for numbers in samples]
        assert (True, False) in set(pairwise(uses[2:])), uses
        assert (difference := jobs.difference(jobs.saved(folder), jobs.plain(samples))) < 1e-5, difference


def unused_beside_an_empty_rank(folder):
    train = partial(jobs.train, Case("dp=-1", 10, 2, 2), folder)
    _trains_seldom(partial(run_job, train, 2, folder, replicas=2), folder)


def unused_while_shrunk(folder):
    case = Case("dp=-1", 10, 3, 2, kills={(1, 0): (0, 2)}, config={"min_replicas": 2})
    _trains_seldom(partial(jobs.run, case, folder), folder)
    assert [ranks for ranks, _ in jobs.lives(folder)] == [3, 2]


def padded(folder):
    """Four heads run on three ranks beside a whole replica, and on four again."""
    with padded_model.as_model(padded_model.Model):
        jobs.run(Case("tp=-1", 20, 4, 2, kills={(1, 0): (1, 2)}, repair=2, patient=True), folder)
        assert [ranks for ranks, _ in jobs.lives(folder)] == [4, 3, 4]
        assert jobs.difference(jobs.saved(folder), jobs.plain(jobs.samples_by_step(folder))) < 1e-5
    assert not {"equality", "shrinking"} & set(jobs.checked(folder)["not_exercised"])


class OwnSoftmax(padded_model.Model):
    """Each rank gets its logits as a plain tensor, which has padding."""

    head_style = ColwiseParallel()

    def loss(self, x, y):
        logits = self(x).flatten(0, 1)
        if isinstance(self.head.weight, DTensor):
            logits = DTensor.from_local(logits, self.head.weight.device_mesh, [Shard(1)]).full_tensor()
        return F.cross_entropy(self.masked(logits), y.flatten())

    def masked(self, logits):
        return logits.masked_fill(torch.arange(logits.shape[1]) >= self.head.out_features, -torch.inf)


class Unmasked(OwnSoftmax):
    """One logit in 513 is padding."""

    def masked(self, logits):
        return logits


class Rounded(padded_model.Model):
    """Computes in bfloat16, and gathers the logits of a head that is tied to the embedding."""

    head_style = ColwiseParallel(output_layouts=Replicate())

    def forward(self, x):
        with torch.autocast("cpu", torch.bfloat16):
            return super().forward(x).float()

    def distributed(self, mesh):
        super().distributed(mesh)
        self.head.weight = self.embedding.weight
        return self


class Normed(Rounded):
    """A norm over all hidden features, of which one in 513 is padding. Rounding hides what a zero changes."""

    def activation(self, hidden):
        squares = hidden.float().pow(2).mean(-1, keepdim=True)
        return hidden * torch.rsqrt(all_reduce(squares, "sum", dist.group.WORLD) / dist.get_world_size())


class Scaled(padded_model.Model):
    """A factor follows the padded width, 33 instead of 32."""

    hidden = 32

    def activation(self, hidden):
        return hidden * 32 / (hidden.shape[-1] * dist.get_world_size())


class Silent(padded_model.Model):
    """The first gradients of all hidden layers are zero."""

    def __init__(self, heads):
        super().__init__(heads)
        nn.init.zeros_(self.down.weight)
        nn.init.zeros_(self.head.weight)


def _lose_one_of_four(folder):
    """Return the ranks with which the only replica then trains."""
    jobs.run(Case("tp=-1", 3, 4, 1, kills={(0, 0): (1, 1)}), folder)
    return [ranks for ranks, _ in jobs.lives(folder, 0)]


def padded_export(folder):
    """The job ends in a padded replica, whose state_dicts have the true shapes."""
    with padded_model.as_model(OwnSoftmax):
        assert _lose_one_of_four(folder) == [3]
        model, optimizer, _ = torch.load(folder / "exported-0.pt")
        assert jobs.difference(model, jobs.plain(jobs.samples_by_step(folder))) < 1e-5
        assert_close(model, jobs.saved(folder), atol=0, rtol=0)
    state = {n: {k: torch.zeros_like(v) for k, v in each.items()} for n, each in optimizer["state"].items()}
    jobs.dcp.load({"optimizer": {"state": state}}, checkpoint_id=jobs.newest(folder / "checkpoints"))
    assert_close(optimizer["state"], state, atol=0, rtol=0)


def rounded(folder):
    with padded_model.as_model(Rounded):
        assert _lose_one_of_four(folder) == [3]


def _falls_back(model, reason, folder):
    with padded_model.as_model(model):
        assert _lose_one_of_four(folder) == [2]
    assert reason in (folder / "output").read_text()


unmasked = partial(_falls_back, Unmasked, "padded features may enter a norm or a softmax")
normed = partial(_falls_back, Normed, "padded features may enter a norm or a softmax")
scaled = partial(_falls_back, Scaled, "differs by")
silent = partial(_falls_back, Silent, "its padding cannot be checked")


def habits_script(case, folder):
    model = network(nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 8), nn.Linear(8, 8))
    model[4].weight = model[3].weight
    torch.seed()
    nn.init.normal_(model[0].weight).requires_grad_(False)
    optimizers, own = two_optimizers(fully_shard(model, mesh=replica_mesh())), {"loss": torch.zeros(())}
    job = Trainer(
        model, optimizers, data=loader(), scheduler=torch.optim.lr_scheduler.StepLR(optimizers[0], 2, 0.9),
        state={"own": own}, after_update=lambda update: own["loss"].add_(update.loss), max_norm=0.5,
        config={"timeouts": TIMEOUTS, "compare_every": 1, **case.config}, audit=True,
        batch="elastic", within_replica=True,
    )  # fmt: skip
    attempt = 0
    for step in job.steps(case.steps):
        attempt += not step.warm_up
        jobs.disturb(case, folder, job, attempt)
        with job.pause() if (job.me.life, attempt) == (1, 2) else contextlib.nullcontext():
            for x, y in step:
                step.backward(loss_of(model, x, y))
    whole = {name: param.full_tensor() for name, param in model.named_parameters()}
    torch.save(
        (whole, dict(model.named_buffers()), own), folder / f"end-{job.me.replica}-{job.me.position}.pt"
    )


def habits(folder):
    """No seed, buffers, frozen, tied and empty shards, two optimizers; a pause while shrunk."""
    case = Case("", 6, 3, 2, kills={(1, 0): (0, 2)}, config={"min_replicas": 2})
    jobs.run(case, folder, habits_script)
    assert_close(torch.load(folder / "end-0-0.pt"), torch.load(folder / "end-1-1.pt"), atol=0, rtol=0)
    assert not {"equality", "shrinking"} & set(jobs.checked(folder)["not_exercised"])


if __name__ == "__main__":
    for name in sys.argv[2:]:
        globals()[name](Path(sys.argv[1]) / name)
