"""A script with two phases that differ in data, optimizer and trained layers, and the same in plain torch."""

import os
import signal
from itertools import islice
from pathlib import Path

import torch
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from fthsdp import Trainer, replica_mesh

from .scripts import loader, loss_of, network

STEPS = (4, 5)


def first_phase(model):
    model[0].requires_grad_(False)
    return torch.optim.AdamW(model[2].parameters(), 0.1), loader(64).dataset


def second_phase(model, teacher):
    """``teacher`` is outside the state, so it is right only if every life has the end of the first phase."""
    model[0].requires_grad_(True)
    inputs = torch.randn(80, 4, generator=torch.Generator().manual_seed(2))
    return torch.optim.SGD(model.parameters(), 0.1, 0.9), [(x, x[:1] * teacher) for x in inputs]


def plain():
    """Return the parameters after each phase."""

    def train(optimizer, data, steps):
        for x, y in islice(DataLoader(data, 8), steps):
            loss_of(model, x, y).backward()
            optimizer.step()
            optimizer.zero_grad()
        return [param.detach().clone() for param in model.parameters()]

    model = network()
    first = train(*first_phase(model), STEPS[0])
    return first, train(*second_phase(model, first[2].sum()), STEPS[1])


def die_once(place):
    if not Path(f"died-{place}").exists():
        Path(f"died-{place}").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def converted():
    """A rank dies in each phase, and the main rank before its first export. The script stops phase 1."""

    def train(phase, optimizer, data, until):
        job = Trainer(model, optimizer, DataLoader(data, 2), batch="constant")
        for step in job.steps(until):
            if step.number >= 2 and step.main_replica and job.me.position == 1:
                die_once(phase)
            if phase == 1 and step.number == STEPS[0] - 1:
                job.stop()
            for x, y in step:
                step.backward(loss_of(model, x, y))
        params = [param.detach().full_tensor() for param in model.parameters()]
        if job.is_main:
            die_once("before-export")
            torch.save(params, f"phase-{phase}-step-{job.step}-by-{os.getpid()}.pt")
        return params

    model = fully_shard(network(), mesh=replica_mesh())
    teacher = train(1, *first_phase(model), until=100)[2].sum()
    train(2, *second_phase(model, teacher), until=STEPS[1])
