"""A script whose replica 1 dies once. Its leader then writes who began each agreement of the return."""

import json
import os
import signal
import sys
from pathlib import Path

import torch
from torch.distributed.fsdp import fully_shard

from fthsdp import Trainer, replica_mesh
from ftruntime.train.model import replica_collectives

callers = []
merged = replica_collectives._merged


def counting(*arguments):
    callers.append(sys._getframe(2).f_code.co_qualname)
    return merged(*arguments)


vars(replica_collectives).update(FEW_RANKS=1, _merged=counting)  # the code paths of a large replica
torch.manual_seed(0)
model = fully_shard(torch.nn.Linear(4, 4), mesh=replica_mesh())
data = torch.utils.data.DataLoader(torch.randn(256, 4), 1)
job = Trainer(model, torch.optim.AdamW(model.parameters()), data=data, config={"min_replicas": 2})
for step in job.steps(until=3):
    for inputs in step:
        step.backward(model(inputs).square().mean())
    if job.me.replica == 1 and job.me.position == 0 and not step.warm_up and step.number == 1:
        if not job.me.life:
            os.kill(os.getpid(), signal.SIGKILL)
    if job.me.life and job.me.position == 0 and step.number == 2:
        Path(sys.argv[1]).write_text(json.dumps(callers))
