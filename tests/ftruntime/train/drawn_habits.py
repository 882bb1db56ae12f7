"""Trains drawn models whose habits make it hard to know when a gradient is finished.

    drawn_habits.py [--kill] [--twice] NAME...

A name is a seed, or habits joined by "+". Each rank compares its weights with the plain loop's, and writes
what it has counted to ``counts.jsonl``. Branches depend on the step and the samples, so ranks differ in them.
"""

import gc
import json
import os
import random
import signal
import sys
from collections import Counter
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

from fthsdp import Trainer, job_size, replica_mesh
from ftruntime.driver.device import round_sums
from ftruntime.train.loop import gradients as collection
from ftruntime.train.loop._overlap import Overlap
from ftruntime.train.model import bucket_groups

WIDTH, LAYERS, STEPS, SURPRISE = 6, 5, 7, 3
STEADY = (
    "unused tied branches reversed checkpoint reentrant chunks own_backward weights hook compiled".split()
)
# These begin at step SURPRISE, for only some samples, after a bucket has left.
SURPRISES = ["late_pass", "late_own_pass", "late_reentry", "late_write"]
HABITS = [*STEADY, *SURPRISES, "collective", "write"]
# These are only given by name: bfloat16, idle_expert, inner_branches, late_collective, late_nan, layer_drop,
# graphed, late_metric, and mixed, which has bfloat16 weights and float32 biases.


class Synchronized(torch.autograd.Function):
    """Has an all-reduce in its backward pass, as SyncBatchNorm has, which does not run on a CPU."""

    @staticmethod
    def forward(context, x):
        return x.clone()

    @staticmethod
    def backward(context, grad):
        ranks = grad.new_ones(WIDTH)
        dist.all_reduce(ranks)
        return grad * (ranks / dist.get_world_size())


class Expert(torch.autograd.Function):
    """Adds a bias, and gives it None for a gradient if it has no tokens."""

    @staticmethod
    def forward(context, x, bias, has_tokens):
        context.has_tokens = has_tokens
        return x + bias * has_tokens

    @staticmethod
    def backward(context, grad):
        return grad, grad.sum(0) if context.has_tokens else None, None


class Replayed(torch.autograd.Function):
    """Returns a weight's gradient in ``static``, which each call overwrites, as a graph's replay may."""

    @staticmethod
    def forward(context, weight, static):
        context.static = static.data.fill_(torch.nan)
        return weight.clone()

    @staticmethod
    def backward(context, grad):
        return context.static.copy_(grad).detach(), None


def graph(layer):
    static = torch.empty_like(layer.weight)
    layer.forward = lambda x: nn.functional.linear(x, Replayed.apply(layer.weight, static), layer.bias)


class Model(nn.Module):
    def __init__(self, habits, is_plain):
        super().__init__()
        torch.manual_seed(0)
        self.habits, self.is_plain = habits, is_plain
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS))
        self.experts = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(3 * ("branches" in habits)))
        if "unused" in habits:
            self.unused = nn.Linear(WIDTH, WIDTH)
        if "late_nan" in habits or "idle_expert" in habits:
            self.gate = nn.Parameter(torch.ones(WIDTH))
        if "tied" in habits:
            self.layers[3].weight = self.layers[0].weight
        if "hook" in habits:
            self.layers[1].weight.register_hook(lambda grad: -0.5 * grad)
        self.activation = lambda layer, x: layer(x).tanh()
        if "compiled" in habits and not is_plain:
            self.activation = torch.compile(self.activation, backend="aot_eager")

    def forward(self, x, number, draw):
        habits = self.habits
        first, second, third, fourth, last = self.layers[::-1] if "reversed" in habits else self.layers
        x = self.activation(first, x)
        if "write" in habits or ("late_write" in habits and number >= SURPRISE):
            x.register_hook(lambda grad: self._mask(last.weight))
        if "late_nan" in habits and number >= SURPRISE:
            x.register_hook(lambda grad: self._remove_nans(self.gate))
        is_reentered = "late_reentry" in habits and number >= SURPRISE and draw.random() < 0.7
        if "reentrant" in habits or "late_reentry" in habits:
            for layer in (second, last if is_reentered else second):
                x = x + checkpoint(layer, x, use_reentrant=True)
        x = checkpoint(second, x, use_reentrant=False) if "checkpoint" in habits else second(x)
        if "branches" in habits:
            x = x + draw.choice(self.experts)(x)
        if "collective" in habits and not self.is_plain:
            if x.is_cuda:  # its result depends on the replica's size, so only its collectives count
                x = x + 0 * nn.SyncBatchNorm(WIDTH, affine=False, device=x.device)(x)
            x = Synchronized.apply(x)
        x = self.activation(third, x)
        if "late_collective" in habits and number >= SURPRISE and not self.is_plain:
            x.register_hook(lambda grad: Synchronized.backward(None, grad))
        if "inner_branches" in habits:
            x = x + checkpoint(fourth if draw.random() < 0.6 else torch.tanh, x, use_reentrant=True)
        elif {"branches", "layer_drop"}.isdisjoint(habits) or draw.random() < 0.6:
            x = x + fourth(x)
        if "late_nan" in habits:
            x = x + (self.gate * (number < SURPRISE)).sqrt()
        if "idle_expert" in habits:
            x = Expert.apply(x, self.gate, draw.random() < 0.4)
        return last(x)

    @staticmethod
    def _mask(param):
        param.grad.data[0].zero_()

    @staticmethod
    def _remove_nans(param):
        param.grad.data.nan_to_num_()

    def losses(self, number, sample):
        """Yield each mean loss of a microbatch, its weight, and whether the script runs its backward."""
        habits, draw = self.habits, random.Random(f"{number} {sample}")
        x = torch.randn(2, WIDTH, generator=torch.Generator().manual_seed(sample))
        x = x.to(self.layers[0].weight)
        for chunk in x.split(1 if "chunks" in habits else 2):
            weight = draw.randint(1, 9) if "weights" in habits else 3
            yield (self(chunk, number, draw) - chunk).square().mean(), weight, "own_backward" in habits
        for habit in ("late_pass", "late_own_pass"):
            if habit in habits and number >= SURPRISE and draw.random() < 0.6:
                is_own = habit == "late_own_pass" or "own_backward" in habits
                yield self.layers[2](x).square().mean(), 2, is_own


def optimizer_of(model):
    """Adam would hide a wrong scale. The decay shows whether unused parameters are passed over."""
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.5, weight_decay=0.05)


def plain_loop(habits, batch, norms, tolerance):
    model = Model(habits, is_plain=True)
    optimizer = optimizer_of(model)
    for number in range(STEPS):
        losses = [loss for at in range(batch) for loss in model.losses(number, number * batch + at)]
        for loss, weight, _ in losses:
            (loss * weight / sum(weight for _, weight, _ in losses)).backward()
        norm = float(nn.utils.clip_grad_norm_(model.parameters(), torch.inf))
        assert abs(norms.get(number + 1, norm) / norm - 1) < tolerance, habits  # a restart misses updates
        optimizer.step()
        optimizer.zero_grad()
    return list(model.parameters())


def train(habits, loader, accumulation, name, norms):
    device = replica_mesh().device_type
    model, counts = Model(habits, is_plain=False).to(device), Counter()
    model.to(torch.bfloat16 if "bfloat16" in habits else torch.float32)
    if "mixed" in habits:
        for layer in model.layers:
            layer.weight.data = layer.weight.data.bfloat16()
            layer.forward = lambda x, layer=layer: x.float() @ layer.weight.float().T + layer.bias
    for layer in model.layers if "graphed" in habits else ():
        graph(layer)
    seen = []
    job = Trainer(
        model,
        optimizer_of(model),
        loader,
        accumulation=accumulation,
        batch="constant",
        job=name,
        after_update=lambda update: norms.update({update.step: update.grad_norm}),
    )
    gradients = job._body.gradients

    def near_the_end_of_backward(param):
        counts["early"] += bool(gradients.overlap and gradients.step.overlap.early)
        if "--kill" in sys.argv and (job.me.replica, job.me.position) == (1, 0):
            if step.number == SURPRISE and is_last and not Path("killed").exists():
                Path("killed").touch()
                os.kill(os.getpid(), signal.SIGKILL)

    first = model.layers[-1 if "reversed" in habits else 0]
    first.bias.register_post_accumulate_grad_hook(near_the_end_of_backward)
    for step in job.steps(STEPS):
        counts["bodies"] += not step.warm_up
        for index, sample in enumerate(step, 1):
            is_last = index == len(step)
            for loss, count, is_own in model.losses(step.number, int(sample)):
                weight = torch.tensor(count, device=device) if "weights" in habits else count
                if is_own:
                    (loss * weight).backward()
                    step.record(loss * weight, weight)
                else:
                    step.backward(loss, weight)
        if "late_metric" in habits and step.number >= SURPRISE:
            with torch.no_grad():
                list(model.losses(step.number, 0))
        if step.number > SURPRISE:
            seen += [
                param.grad.to("cpu", copy=True) for param in model.parameters() if param.grad is not None
            ]
    if gradients.overlap:
        counts["withdrawals"] = gradients.overlap.queue.withdrawals
        counts["overlaps"] = not gradients.overlap.queue.is_off
    return [param.cpu() for param in model.parameters()], seen, counts


def main(name):
    draw = random.Random(name)
    habits = draw.sample(HABITS, 4) + draw.sample(SURPRISES, 1) if name.isdigit() else name.split("+")
    accumulation = draw.randint(1, 3)
    bucket_groups.PLAIN_BYTES = draw.choice([4, 160, 180])
    collection.CHECK_EVERY_STEPS = 1 if "late_write" in habits else 101  # a GPU finds it only then
    loader = DataLoader(range(1000))
    size, norms = job_size(loader, accumulation), {}
    job = "job" if size.replicas > 1 else f"a{name}"
    weights, seen, counts = train(habits, loader, accumulation, job, norms)
    is_coarse = "bfloat16" in habits or "mixed" in habits
    rtol, atol = (0.03, 0.005) if is_coarse else (1e-5, 1e-6)
    expected = plain_loop(habits, size.global_batch, norms, rtol)
    torch.testing.assert_close(
        weights, expected, rtol=rtol, atol=atol, check_dtype=False, msg=lambda text: f"{habits}: {text}"
    )
    if "--twice" in sys.argv:
        with patch.object(Overlap, "suits", return_value=False):
            without_overlap, own, _ = train(habits, loader, accumulation, f"b{name}", {})
        assert all(map(torch.equal, weights, without_overlap)), habits
        assert len(seen) == len(own) and all(map(torch.equal, seen, own)), habits
    with open("counts.jsonl", "a") as file:
        print(json.dumps({"name": name, **counts}), file=file)


if __name__ == "__main__":
    round_sums.AHEAD_BYTES = round_sums.SMALL_BYTES = 0  # as for large buckets
    gc.freeze()  # each Trainer searches the heap
    for word in sys.argv[1:]:
        if not word.startswith("--"):
            main(word)
