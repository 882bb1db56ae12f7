"""The script of the doctor's FSDP job. Its arguments are a folder for the results, and the number of steps.

A step count of 0 selects the run with faults. Replica 1 is killed, hangs after its first restart, and stops
the job after its second restart.
"""

import json
import os
import signal
import sys
import threading
import time
from pathlib import Path
from typing import Any, Final

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, TensorDataset

from ftruntime.train import Trainer, local_device, replica_mesh

WIDTH: Final = 32
STEPS_TOGETHER: Final = 3  # that each life of replica 1 trains with replica 0
PAUSE_S: Final = 0.2  # in each microbatch, so that few steps pass while a replica is away
TIMEOUTS: Final = {"chunk": 4, "round": 12, "seal": 4, "close": 24, "lease": 18, "poll": 3}


def main(results: Path, steps: int) -> None:
    """Train as one rank, and write its shards of the final weights into ``results``."""
    replica, life, rank, ranks = (
        int(os.environ[name]) for name in ("FTHSDP_REPLICA", "FTHSDP_LIFE", "RANK", "WORLD_SIZE")
    )
    mesh = replica_mesh()
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH)).to(local_device())
    fully_shard(model, mesh=mesh)
    # The targets are noise, so every sample moves the weights, and a lost or repeated one shows.
    data = DataLoader(TensorDataset(*torch.randn(2, 4096, WIDTH)), batch_size=4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
    replicas: list[int] = []
    job = Trainer(
        model,
        optimizer,
        data=data,
        batch="constant",
        after_update=lambda update: replicas.append(update.replicas),
        may_reset=["replicas"],  # each life counts its own steps
        config={"timeouts": TIMEOUTS, "stragglers": "ignore"},
    )
    for step in job.steps(until=steps or 1_000_000):
        if not steps and replica == 1 and replicas.count(2) >= STEPS_TOGETHER:
            if life >= 2:
                job.stop()
            elif rank == ranks - 1 and life == 0:
                os.kill(os.getpid(), signal.SIGKILL)
            elif rank == ranks - 1:
                threading.Event().wait()
        for inputs, targets in step:
            time.sleep(0 if steps else PAUSE_S)
            step.backward((model(inputs.to(local_device())) - targets.to(local_device())).square().mean())
    shards: list[Any] = list(model.parameters())
    weights = torch.cat([shard.to_local().flatten() for shard in shards]).tolist()
    result = {"step": job.step, "life": life, "weights": weights}
    (results / f"{replica}-{rank}.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
