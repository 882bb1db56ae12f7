"""A training script whose ranks take the code paths of a large replica. Each rank but the leaders appends the
keys of its requests to the file that is its first argument. The second is the last step."""

import sys

import s3fs.core
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

from fthsdp import Trainer, replica_mesh
from ftruntime.train.checkpoints import dcp_storage

usual = s3fs.core._error_wrapper


async def counting(call, *, kwargs=None, **rest):
    if kwargs and "Bucket" in kwargs and position:
        with open(sys.argv[1], "a") as file:
            file.write(f"{call.__name__} {kwargs.get('Key') or kwargs.get('Prefix')}\n")
    return await usual(call, kwargs=kwargs, **rest)


mesh = replica_mesh()
position = dist.get_rank()
s3fs.core._error_wrapper = counting
vars(dcp_storage).update(ONE_INDEX_RANKS=1, JOINED_ENTRIES=0)
torch.manual_seed(0)
model = fully_shard(torch.nn.Linear(4, 4), mesh=mesh)
data = torch.utils.data.DataLoader(torch.randn(256, 4), 1)
job = Trainer(model, torch.optim.AdamW(model.parameters()), data=data)
for step in job.steps(until=int(sys.argv[2])):
    for inputs in step:
        step.backward(model(inputs).square().mean())
