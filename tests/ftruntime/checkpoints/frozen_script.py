"""Trains an adapter to step 4 on several ranks, or from there to step 8 on one. A hook changes a teacher."""

import os
from pathlib import Path

import torch
from frozen import adapted
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from fthsdp import Trainer, replica_mesh
from ftruntime.train.model.tensor_memory import local


def train(place, mesh):
    os.environ["FTHSDP_CHECKPOINTS"] = place
    model = adapted().to(memory_format=torch.contiguous_format)
    model.forward = lambda tokens: model.adapter(model.embedding(tokens)).square().mean()
    if mesh is None:
        os.environ["FTHSDP_BEGIN_WITH"] = str(next(Path(place).glob("*/step-4-*")))
        model.embedding.weight.zero_()
    elif place == "sharded":
        fully_shard(model, mesh=mesh)
    job = Trainer(
        model,
        torch.optim.AdamW(model.adapter.parameters()),
        DataLoader(torch.arange(64), 8 if mesh is None else 4),
        after_update=lambda update: local(model.teacher.bias).data.mul_(2),
        save_every=2,
    )
    for step in job.steps(until=8 if mesh is None else 4):
        if step.number == 3:
            with job.pause():
                local(model.embedding.weight).data.add_(0.3).sub_(0.3)
        for tokens in step:
            step.backward(model(tokens))
    if mesh is None:
        assert torch.equal(model.head.weight, adapted().head.weight)
        assert torch.equal(model.teacher.bias, adapted().teacher.bias * 2**8)


mesh = replica_mesh() if "RANK" in os.environ else None
for place in ("sharded", "replicated"):
    train(place, mesh)
