"""A job of two replicas on GPUs. Replica 1 is killed, returns, and then hangs; replica 0 trains on."""

import os
import signal
import time
from pathlib import Path

import torch

from fthsdp import Trainer, local_device, replica_mesh
from ftruntime.ftar.device import cuda_driver

cuda_driver.RDMA_DEVICES = Path("nics")
replica, life = int(os.environ["FTHSDP_REPLICA"]), int(os.environ["FTHSDP_LIFE"])
print(f"replica {replica} is process {os.getpid()}", flush=True)
contributors = []


def record(update):
    contributors.append(update.replicas)
    if replica == 0:
        print(f"step {update.step} had {update.replicas}", flush=True)


replica_mesh()
model = torch.nn.ParameterList([torch.zeros(1 << 16, device=local_device())])
data = torch.utils.data.DataLoader(torch.ones(64, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
settings = {"timeouts": {"chunk": 4.0}, "stragglers": "ignore"}
job = Trainer(model, optimizer, data=data, after_update=record, save_every=2, config=settings)
for step in job.steps(until=1_000_000):
    if replica == 1 and contributors[-3:] == [2, 2, 2]:
        os.kill(os.getpid(), signal.SIGKILL) if life == 0 else time.sleep(1e4)
    time.sleep(0.3)
    for x in step:
        step.backward((model[0] * x[0]).mean())
