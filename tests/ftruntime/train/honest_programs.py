"""Small programs that follow the manual and resemble its mistakes. No refusal may stop one of them.

    python -m tests.ftruntime.train.honest_programs [--replicas 2] [--ranks 1] [NAME...]

That launches each one, with ranks forked from this process, and prints a table.
"""

import argparse
import collections
import copy
import io
import math
import os
import random
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import torch
import torch._dynamo  # optimizers import it
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import mse_loss
from torch.optim import lr_scheduler
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader
from tqdm import tqdm

from fthsdp import Trainer, job_size, replica_mesh
from tests.ftruntime.forked_jobs import run_job

STEPS = 12
PROGRAMS = {}


def program(function):
    PROGRAMS[function.__name__] = function


def parts(model=None):
    """Return a model, its optimizer and a loader. A batch has the shape of the first weight."""
    torch.manual_seed(0)
    model = model() if model else nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.1), nn.Linear(8, 4))
    return model, torch.optim.SGD(model.parameters(), 0.05), DataLoader(torch.randn(512, 4), 8, shuffle=True)


Saving = partial(Trainer, save_every=100)  # a job that cannot restart has less to refuse


def train(job, loss_of):
    for step in job.steps(until=STEPS):
        for x in step:
            step.backward(loss_of(x))


class Meter:
    def __init__(self):
        self.sum = self.count = 0

    def update(self, value):
        self.sum += value
        self.count += 1


@program
def timers_in_the_body():
    model, optimizer, loader = parts()
    last, spent, rate, waits = time.time(), 0.0, -1.0, Meter()
    for step in Saving(model, optimizer, loader).steps(until=STEPS):
        for x in step:
            waits.update(time.time() - last)
            step.backward(mse_loss(model(x), x))
        seconds, last = time.time() - last, time.time()
        spent += seconds
        rate = 1 / seconds if rate < 0 else 0.9 * rate + 0.1 / seconds
        print(f"{spent:.1f} s, {rate:.0f} steps/s, {waits.sum / waits.count:.3f} s for data")


@program
def progress_bars():
    model, optimizer, loader = parts()
    samples = tqdm(unit="samples", file=io.StringIO())
    for step in (bar := tqdm(Saving(model, optimizer, loader).steps(until=STEPS), file=io.StringIO())):
        for x in step:
            step.backward(loss := mse_loss(model(x), x))
            samples.update(len(x))
        bar.set_postfix(loss=loss.item())


@program
def sums_for_logging_in_the_body():
    model, optimizer, loader = parts()
    total, errors, seen, losses, loss = 0.0, torch.zeros(4), 0, [], None
    for number, step in enumerate(Saving(model, optimizer, loader, accumulation=2).steps(until=STEPS)):
        for x in step:
            output = model(x)
            step.backward(loss := mse_loss(output, x))
            total, seen = total + loss.item(), seen + len(x)
            errors += (output.detach() - x).abs().sum(0)
            losses.append(loss.item())
        if number % 5 == 0:
            print(loss, total / seen, errors / seen)


@program
def hook_that_only_logs():
    model, optimizer, loader = parts()
    window, meter, norms = collections.deque(maxlen=5), Meter(), torch.zeros(4)
    before = [param.detach().clone() for param in model.parameters()]
    smooth, tokens = 0.0, 0

    def log(update):
        nonlocal smooth, tokens
        smooth, tokens = 0.9 * smooth + 0.1 * update.loss, tokens + update.weight
        window.append(update.loss)
        meter.update(update.grad_norm)
        for index, param in enumerate(model.parameters()):
            norms[index] += (param.detach() - before[index]).norm()
            before[index].copy_(param.detach())

    job = Saving(model, optimizer, loader, after_update=log)
    for step in job.steps(until=STEPS):
        for x in step:
            step.backward(mse_loss(model(x), x))
        if step.due(every=5):
            print(smooth, tokens, meter.sum, list(window), norms)


@program
def best_loss_in_the_state():
    model, optimizer, loader = parts()
    best, history = {"loss": math.inf}, []

    def after_update(update):
        best["loss"] = min(best["loss"], update.metrics.get("validation", math.inf))

    @torch.no_grad()
    def evaluate():
        loss = model(torch.ones(4)).square().mean().item()
        history.append(loss)
        if loss < best["loss"] and job.is_main:
            torch.save(model.state_dict(), "best.pt")
        return loss

    job = Saving(
        model, optimizer, loader, state={"best": best}, metrics=["validation"], after_update=after_update
    )
    for step in job.steps(until=STEPS):
        if step.due(every=5):
            with job.pause():
                job.share(validation=evaluate())
        for x in step:
            step.backward(mse_loss(model(x), x))


@program
def saves_at_the_main_rank():
    model, optimizer, loader = parts()
    job, validation = Saving(model, optimizer, loader), None
    for step in job.steps(until=STEPS):
        if job.is_main and step.number % 5 == 0:
            validation = model(torch.ones(4)).sum().item()
            torch.save({"model": model.state_dict(), "validation": validation}, "model.pt")
        torch.save(model.state_dict(), io.BytesIO())
        for x in step:
            step.backward(mse_loss(model(x), x))


@program
def schedules_from_the_step():
    model, optimizer, loader = parts()
    weight, late, epoch, noise = 0.0, 0.0, -1, 1.0
    for step in Saving(model, optimizer, loader).steps(until=STEPS):
        weight = min(1.0, step.number / 10)
        model[1].p = 0.5 / (2 + step.number)
        if step.number >= 3:
            late = 0.5
        if step.epoch != epoch:
            epoch, noise = step.epoch, 0.5**step.epoch
        for x in step:
            step.backward(mse_loss(model(x + noise * torch.randn_like(x)), x) * (1 + weight + late))


@program
def annealed_value_in_the_state():
    model, optimizer, loader = parts()
    kept = {"beta": 0.0}

    def anneal(update):
        kept["beta"] += 0.05

    job = Saving(model, optimizer, loader, state={"kept": kept}, after_update=anneal)
    train(job, lambda x: mse_loss(model(x), x) + kept["beta"] * model(x).abs().mean())


@program
def averaged_teacher_in_the_state():
    model, optimizer, loader = parts()
    ema = AveragedModel(model)
    job = Saving(
        model, optimizer, loader, state={"ema": ema}, after_update=lambda _: ema.update_parameters(model)
    )
    train(job, lambda x: mse_loss(model(x), ema(x).detach() + x))


@program
def frozen_teacher():
    model, optimizer, loader = parts()
    teacher = copy.deepcopy(model).requires_grad_(False).eval()
    train(Saving(model, optimizer, loader), lambda x: mse_loss(model(x), teacher(x.flip(1))))


@program
def copy_that_each_step_refreshes():
    model, optimizer, loader = parts()
    sampler = copy.deepcopy(model).requires_grad_(False)
    for step in Saving(model, optimizer, loader).steps(until=STEPS):
        sampler.load_state_dict(model.state_dict())
        for x in step:
            step.backward(mse_loss(model(x), sampler(x.flip(1))))


@program
def chained_schedulers():
    model, optimizer, loader = parts()
    warm, cosine = lr_scheduler.LinearLR(optimizer), lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
    scheduler = lr_scheduler.SequentialLR(optimizer, [warm, cosine], [3])
    job = Saving(
        model, optimizer, loader, scheduler=scheduler, after_update=lambda _: print(warm.get_last_lr())
    )
    train(job, lambda x: mse_loss(model(x), x))


@program
def plateau_and_early_stop_in_the_state():
    model, optimizer, loader = parts()
    plateau, patience = lr_scheduler.ReduceLROnPlateau(optimizer, patience=1), {"left": 100}

    def after_update(update):
        plateau.step(update.loss)
        patience["left"] -= 1
        if not patience["left"]:
            job.stop()

    state = {"plateau": plateau, "patience": patience}
    job = Saving(model, optimizer, loader, state=state, after_update=after_update)
    train(job, lambda x: mse_loss(model(x), x))


@program
def hook_that_schedules_the_optimizer():
    model, optimizer, loader = parts()
    settings, calls = SimpleNamespace(decay=0.0, lr=0.05, logged=0), Meter()

    groups = optimizer.param_groups

    def before_update(update):
        settings.decay = 0.01 * update.step
        settings.logged += 1
        calls.update(1)
        for group in groups:
            group["weight_decay"] = settings.decay

    job = Saving(
        model, optimizer, loader, lr=lambda step: settings.lr / (1 + step), before_update=before_update
    )
    train(job, lambda x: mse_loss(model(x), x))


@program
def global_generators():
    model, optimizer, loader = parts()
    train(
        Saving(model, optimizer, loader),
        lambda x: mse_loss(model(x + torch.randn_like(x) * random.random() * np.random.rand()), x),
    )


@program
def generator_that_each_step_seeds():
    model, optimizer, loader = parts()
    generator = torch.Generator()
    for step in Saving(model, optimizer, loader).steps(until=STEPS):
        generator.manual_seed(step.number)
        for x in step:
            step.backward(mse_loss(model(x + torch.randn(x.shape, generator=generator)), x))


@program
def samples_and_a_cycled_loader_for_evaluation():
    model, optimizer, loader = parts()
    generator, held_out = torch.Generator().manual_seed(1), iter(DataLoader(torch.ones(64, 4), 2))
    job = Saving(model, optimizer, loader)
    for step in job.steps(until=STEPS):
        if step.due(every=5):
            with job.pause():
                print(model(next(held_out)), model(torch.randn(4, generator=generator)))
        for x in step:
            step.backward(mse_loss(model(x), x))


@program
def input_buffer_and_lazy_cache():
    model, optimizer, loader = parts()
    inputs, mask, x = torch.zeros(8, 4), None, torch.ones(8, 4)
    for step in Saving(model, optimizer, loader).steps(until=STEPS):
        for x in step:
            inputs.copy_(x)
            if mask is None:
                mask = torch.arange(4) < 3
            step.backward(mse_loss(model(inputs) * mask, x))


class Routed(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear, self.norm = nn.Linear(4, 4), nn.BatchNorm1d(4)
        self.loads, self.calls, self.penalty, self.tables = torch.zeros(4), 0, None, {}

    def forward(self, x):
        if len(x) not in self.tables:
            self.tables[len(x)] = torch.arange(len(x))[:, None] / len(x)
        output = self.norm(self.linear(x + self.tables[len(x)]))
        self.loads += output.detach().softmax(1).sum(0)
        self.calls += 1
        self.penalty = output.abs().mean()
        return output


@program
def module_with_statistics_that_a_hook_logs():
    model, optimizer, loader = parts(Routed)

    def log(update):
        print(model.loads / max(1, model.calls))
        model.loads.zero_()
        model.calls = 0

    train(Saving(model, optimizer, loader, after_update=log), lambda x: mse_loss(model(x), x) + model.penalty)


class Experiment:
    def __init__(self):
        self.model, self.optimizer, self.loader = parts()
        self.began, self.seconds, self.updates, self.number = time.monotonic(), 0.0, 0, 0

    def loss_of(self, x):
        return mse_loss(self.model(x), x) / (1 + self.number)

    def train_step(self, step):
        self.began = time.monotonic()
        for x in step:
            step.backward(self.loss_of(x))
        self.seconds += time.monotonic() - self.began

    def log(self, update):
        self.updates += 1

    def run(self):
        self.job = Saving(self.model, self.optimizer, self.loader, after_update=self.log)
        for step in self.job.steps(until=STEPS):
            self.number = step.number
            self.train_step(step)


@program
def loop_in_a_class():
    Experiment().run()


@program
def stop_by_the_clock():
    model, optimizer, loader = parts()
    job, spent, last = Saving(model, optimizer, loader), 0.0, time.monotonic()
    for step in job.steps(until=STEPS):
        for x in step:
            step.backward(mse_loss(model(x), x))
        spent += time.monotonic() - last
        last = time.monotonic()
        if spent > 3600:
            job.stop()


@program
def means_over_tokens_with_accumulation():
    model, optimizer, loader = parts()
    for step in Saving(model, optimizer, loader, accumulation=8).steps(until=STEPS):
        for x in step:
            step.backward((model(x) - x).square().sum() / len(x), weight=len(x))


@program
def own_backward_pass_on_a_sum():
    model, optimizer, loader = parts()
    for step in Saving(model, optimizer, loader, accumulation=2).steps(until=STEPS):
        for x in step:
            loss = mse_loss(model(x), x, reduction="sum")
            loss.backward()
            step.record(loss, weight=x.numel())


@program
def named_losses():
    model, _, loader = parts(lambda: nn.ModuleDict({"maker": nn.Linear(4, 4), "critic": nn.Linear(4, 1)}))
    optimizers = [torch.optim.Adam(part.parameters()) for part in model.values()]
    for step in Saving(model, optimizers, loader, losses=dict(model)).steps(until=STEPS):
        for x in step:
            fake = model["maker"](torch.randn_like(x))
            step.backward((model["critic"](fake.detach()) - model["critic"](x)).mean(), name="critic")
            step.backward(-model["critic"](fake).mean(), name="maker")


@program
def float16_with_a_scaler():
    model, optimizer, loader = parts()
    job = Saving(model, optimizer, loader, scaler=torch.amp.GradScaler("cpu"), max_norm=1.0)
    train(job, torch.autocast("cpu", torch.float16)(lambda x: mse_loss(model(x).float(), x)))


@program
def batch_and_rate_from_the_job_size():
    model, optimizer, loader = parts()
    loader = DataLoader(loader.dataset, 32 // job_size().data_ranks)
    rate = 0.01 * job_size(loader).global_batch / 32
    train(Saving(model, optimizer, loader, lr=lambda step: rate), lambda x: mse_loss(model(x), x))


@program
def sharded_model_with_gathered_metrics():
    model, _, loader = parts()
    if "FTHSDP_REPLICA" in os.environ:
        fully_shard(model, mesh=replica_mesh())
    total = torch.zeros(())
    for step in Saving(model, torch.optim.AdamW(model.parameters()), loader, accumulation=2).steps(
        until=STEPS
    ):
        for x in step:
            loss = mse_loss(output := model(x), x)
            if dist.is_initialized():
                loss = loss * (dist.get_rank() >= 0)
                dist.all_reduce(total := total + loss.detach())
                dist.all_gather(list(torch.zeros(dist.get_world_size(), 1)), loss.detach()[None])
            step.backward(loss)
            if dist.is_initialized():
                dist.all_gather(list(torch.zeros(dist.get_world_size(), 8, 4)), output.detach())


@program
def cache_that_is_declared_local():
    model, optimizer, loader = parts()
    centre = torch.zeros(4)

    def loss_of(x):
        loss = mse_loss(model(x - centre), x)
        centre.lerp_(x.mean(0), 0.1)
        return loss

    train(Saving(model, optimizer, loader, buffers={"*centre": "local"}, config={"prove": False}), loss_of)


def in_folder(folder, function):
    os.chdir(folder)
    function()


def outcome(name, replicas, ranks):
    with tempfile.TemporaryDirectory() as folder:
        try:
            run_job(partial(in_folder, folder, PROGRAMS[name]), ranks, Path(folder, "run"), replicas=replicas)
        except SystemExit as error:
            print(error.code, file=sys.stderr)
            return "**fails**"
    return "trains"


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME")
    parser.add_argument("--replicas", type=int, default=2)
    parser.add_argument("--ranks", type=int, default=1)
    options = parser.parse_args()
    torch.set_num_threads(1)
    failed = False
    for name in options.names or PROGRAMS:
        result = outcome(name, options.replicas, options.ranks)
        print(f"| {name.replace('_', ' ')} | {result} |", flush=True)
        failed |= result != "trains"
    sys.exit(failed)
