"""A fault-tolerant job with two pipeline stages, each with a constant buffer."""

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

from fthsdp import RandomBatches, Trainer, local_device, replica_mesh

torch.distributed.init_process_group("nccl")  # it takes no tensors of the host
mesh = replica_mesh(pp=2, dp=-1)
index, model = mesh["pp"].get_local_rank(), nn.Sequential()
model.add_module(f"layer{index}", nn.Linear(8, 8))
model.register_buffer(f"table{index}", torch.ones(8))
fully_shard(model, mesh=mesh["dp"])
stage = PipelineStage(model, index, 2, local_device(), group=mesh["pp"].get_group())
schedule = ScheduleGPipe(stage, 2, nn.MSELoss(reduction="sum"), scale_grads=False)
data = RandomBatches(lambda: torch.randn(2, 8), 2)
job = Trainer(model, torch.optim.SGD(model.parameters()), data=data, mesh=mesh)
for step in job.steps(until=2):
    for x in step:
        losses = []
        if index:
            schedule.step(target=x, losses=losses)
        else:
            schedule.step(x)
        step.record(sum(losses))
