"""A job on hosts that seem to have GPUDirect RDMA. With "one-gpu" all replicas share a GPU."""

import sys
import time

import torch

from fthsdp import Trainer, local_device
from ftruntime.ftar.transport import ucx

ucx.transports = lambda library: [ucx.Transport("rc_mlx5", "mlx5_0:1")]
if "one-gpu" in sys.argv:
    torch.accelerator.device_count = lambda: 1


def record(update):
    if update.is_main:
        print(f"step {update.step} had {update.replicas}", flush=True)


model = torch.nn.PReLU(8, device=local_device())
data = torch.utils.data.DataLoader(torch.ones(64, 8))
settings = {"timeouts": {"start_grace": 300}}
job = Trainer(
    model, torch.optim.SGD(model.parameters(), 0.1), data=data, after_update=record, config=settings
)
for step in job.steps(until=12):
    time.sleep(0.1)
    for x in step:
        step.backward(model(x.to(local_device())).mean())
