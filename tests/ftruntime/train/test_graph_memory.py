"""No gradient stays in memory that the replay of a graph overwrites. tests/cuda has torch's own graphs."""

import sys

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

from fthsdp import Trainer, replica_mesh
from ftruntime.train.model.bucket_groups import local
from ftruntime.train.torch_internals import GRAPH_TREES

from .drawn_habits import graph

ROWS = torch.arange(48.0).sin().view(16, 3)


def network():
    torch.manual_seed(0)
    model = nn.Linear(3, 3)
    return model, torch.optim.SGD(model.parameters(), 0.1)


def loss_of(model, x, habit):
    if habit == "shared_block":
        x = checkpoint(model, x.clone().requires_grad_(), use_reentrant=True)
        return checkpoint(model, x, use_reentrant=True).square().mean()
    return model(x).square().mean()


@pytest.mark.parametrize(
    "habit", "accumulation chunks evaluation shared_block record named fsdp fsdp_no_sync".split()
)
def test_a_graphed_model_trains_as_the_eager_one(habit, request):
    plain, optimizer = network()
    for x in ROWS.split(8):
        loss_of(plain, x, habit).backward()
        optimizer.step()
        optimizer.zero_grad()

    model, optimizer = network()
    graph(model)
    if "fsdp" in habit:
        optimizer = torch.optim.SGD(fully_shard(model, mesh=replica_mesh()).parameters(), 0.1)
        request.addfinalizer(dist.destroy_process_group)
    count = 1 if habit in ("chunks", "evaluation", "shared_block") else 2
    name = "main" if habit == "named" else None
    job = Trainer(
        model, optimizer, DataLoader(ROWS, 8 // count), accumulation=count, losses=name and {name: model}
    )
    for step in job.steps(2):
        for index, batch in enumerate(step, 1):
            if habit == "fsdp_no_sync":
                model.set_requires_gradient_sync(index == count)
            for x in batch.chunk(2 if habit == "chunks" else 1):
                loss = loss_of(model, x, habit)
                if habit == "record":
                    (loss * len(x)).backward()
                    step.record(loss * len(x))
                else:
                    step.backward(loss, len(x), name=name)
        if habit == "evaluation":
            model(ROWS)
    torch.testing.assert_close(list(map(local, model.parameters())), list(plain.parameters()))


def test_only_gradients_that_do_not_own_their_memory_are_copied(monkeypatch):
    monkeypatch.delitem(sys.modules, GRAPH_TREES, raising=False)
    model, optimizer = network()
    addresses, foreign = {}, bytearray(12)
    model.bias.register_hook(lambda grad: torch.frombuffer(foreign, dtype=grad.dtype).copy_(grad))
    for param in model.parameters():
        param.register_post_accumulate_grad_hook(lambda one: addresses.update({one: one.grad.data_ptr()}))
    for step in Trainer(model, optimizer, DataLoader(ROWS, 8)).steps(1):
        for x in step:
            step.backward(model(x).mean())
        assert [param.grad.data_ptr() == addresses[param] for param in model.parameters()] == [True, False]
