"""``python -m tests.ftruntime.train.slow_rank FOLDER``: one FSDP job twice, the second time with a slow
rank."""

import os
import sys
import time
from functools import partial
from pathlib import Path

import torch
import torch._dynamo  # before the ranks are forked: each of them would import it
from torch import nn
from torch.distributed.fsdp import fully_shard

from fthsdp import Trainer, replica_mesh
from tests.ftruntime.forked_jobs import TIMEOUTS, run_job

from .scripts import loader, loss_of, network


def train(folder, slow):
    rank = "{FTHSDP_REPLICA}-{RANK}".format(**os.environ)
    model = fully_shard(network(nn.Dropout(0.2)), mesh=replica_mesh())
    config = {"timeouts": TIMEOUTS, "min_replicas": 2, "recompute_every": 5 if slow else 0}
    config["duplicate_every"] = 0 if slow else 3
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    job = Trainer(model, optimizer, data=loader(1024), accumulation=3, batch="constant", config=config)
    for step in job.steps(12):
        for x, y in step:
            time.sleep(0.35 if slow and rank == "1-1" else 0)
            step.backward(loss_of(model, x, y))
    torch.save((len(step), [param.to_local() for param in model.parameters()]), folder / f"{rank}.pt")


if __name__ == "__main__":
    for name in ("even", "slow"):
        folder = Path(sys.argv[1], name)
        run_job(partial(train, folder, name == "slow"), 2, folder)
