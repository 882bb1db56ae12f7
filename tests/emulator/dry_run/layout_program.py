"""Trains a transformer with experts on mock GPUs, and compares its weights with a plain loop's on the CPU.

Each argument is a layout, such as ``fsdp=1,ep=2``. A dry run of several replicas takes only one.
"""

import sys
from pathlib import Path

import torch
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.distributed.tensor import DTensor
from torch.testing import assert_close
from torch.utils.data import DataLoader

from fthsdp import Trainer, job_size, local_device, replica_mesh
from tests.ftruntime.train.layout_model import LENGTH, VOCABULARY, Model, loss_of, parallelize

STEPS, BATCH = 3, 4
TOKENS = torch.randint(VOCABULARY, (128, LENGTH + 1), generator=torch.Generator().manual_seed(0))


def sgd(model):
    return torch.optim.SGD([param for param in model.parameters() if param.requires_grad], 0.1)


def plain_loop(global_batch):
    model = Model()
    optimizer = sgd(model)
    for rows in TOKENS.split(global_batch)[:STEPS]:
        (loss_of(model(rows[:, :-1]), rows[:, 1:]) / (global_batch * LENGTH)).backward()
        optimizer.step()
        optimizer.zero_grad()
    return model.state_dict()


def train(sizes):
    mesh, stages = replica_mesh(**sizes), sizes.get("pp", 1)
    index = mesh.get_local_rank("pp") if stages > 1 else 0
    model = parallelize(Model(index, stages).cuda(), mesh)
    if stages > 1:
        stage = PipelineStage(model, index, stages, local_device(), group=mesh.get_group("pp"))
        schedule = Schedule1F1B(stage, 2, loss_fn=loss_of, scale_grads=False)
    replicas = job_size().replicas
    job = Trainer(model, sgd(model), DataLoader(TOKENS, BATCH), mesh=mesh, config={"min_replicas": replicas})
    for step in job.steps(STEPS):
        for rows in step:
            x, y, losses = rows[:, :-1], rows[:, 1:], []
            if stages > 1:
                x = x.contiguous()  # torch 2.11's pipelines refuse other strides
                schedule.step(*([] if index else [x]), target=y, losses=losses)
                step.record(sum(losses), weight=y.numel() if losses else 0)
            else:
                step.backward(loss_of(model(x), y) / y.numel())
    expected = plain_loop(BATCH * job.layout.batch_ranks * replicas)
    for name, value in model.state_dict().items():
        assert_close((value.full_tensor() if isinstance(value, DTensor) else value).cpu(), expected[name])


if __name__ == "__main__":
    for layout in sys.argv[1:]:
        train({name: int(size) for name, size in (pair.split("=") for pair in layout.split(","))})
        Path(f"{layout}.compared").touch()
