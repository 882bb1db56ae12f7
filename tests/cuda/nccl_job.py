"""A job that sums by NCCL. With "deaths", replica 1 is killed, and then dies in each phase of connecting,
while long batches fill the allocator's cache of replica 0."""

import os
import signal
import sys
import time

import torch

from fthsdp import Trainer, local_device

replica, life = (int(os.environ[name]) for name in ("FTHSDP_REPLICA", "FTHSDP_LIFE"))
print(f"replica {replica} starts on host {os.environ.get('FTHSDP_HOST')}", flush=True)
has_deaths = "deaths" in sys.argv
if has_deaths and replica == 1:
    os.environ["STAND_IN_DIES_CONNECTING"] = str(life)
contributors = []


def record(update):
    contributors.append(update.replicas)
    if update.is_main:
        print(f"step {update.step} had {update.replicas}", flush=True)


model = torch.nn.PReLU(8, device=local_device())
data = torch.utils.data.DataLoader(torch.ones(64, 8))
settings = {"timeouts": {"chunk": 5.0, "start_grace": 300}, "stragglers": "ignore"}
optimizer = torch.optim.SGD(model.parameters(), 0.1)
job = Trainer(model, optimizer, data=data, after_update=record, config=settings)
for step in job.steps(until=1_000_000):
    time.sleep(0.3)
    if has_deaths and (replica, life) == (1, 0) and contributors.count(2) == 3:
        os.kill(os.getpid(), signal.SIGKILL)
    if has_deaths and replica == 0 and contributors[-1:] == [1]:
        spare_bytes = torch.cuda.mem_get_info()[0] - (100 << 20)
        torch.empty(max(spare_bytes, 0), dtype=torch.uint8, device=local_device())
    for x in step:
        step.backward(model(x.to(local_device())).mean())
