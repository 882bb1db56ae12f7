"""A job of two replicas on GPUs. Replica 1 is killed, returns, and then hangs; replica 0 trains on.

A replica of several ranks is sharded with FSDP, and its last rank is the one that fails.
"""

import gc
import os
import signal
import sys
import time
from pathlib import Path

is_fork = "torch" in sys.modules

import torch  # noqa: E402
from torch.distributed.fsdp import fully_shard  # noqa: E402

from fthsdp import Trainer, local_device, replica_mesh  # noqa: E402
from ftruntime.ftar.device import cuda_driver  # noqa: E402
from ftruntime.observe.activity import recorded_entries  # noqa: E402
from ftruntime.system.threads import thread_pool  # noqa: E402

cuda_driver.RDMA_DEVICES = Path("nics")
replica, life, rank = (int(os.environ[name]) for name in ("FTHSDP_REPLICA", "FTHSDP_LIFE", "RANK"))
print(f"rank {replica}/{rank} is process {os.getpid()}, {'forked' if is_fork else 'started'}", flush=True)
contributors = []


def record(update):
    contributors.append(update.replicas)
    if (replica, rank) == (0, 0):
        print(f"step {update.step} had {update.replicas}", flush=True)


class Scale(torch.nn.Module):
    """It multiplies no matrices, because the stand-in has no cuBLAS."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1 << 16, device=local_device()))

    def forward(self, x):
        return self.weight * x[0]


def collect_an_event():
    """Let a thread of the runtime free an event, as the garbage collector does by chance."""
    gc.disable()
    cycle = [torch.Event(local_device())]
    cycle[0].record()
    cycle.append(cycle)
    del cycle
    with thread_pool(1, "ft-disk") as thread:
        thread.submit(gc.collect).result()
    gc.enable()


mesh = replica_mesh()
torch.distributed.all_reduce(torch.zeros(1, device=local_device()))
print(f"recorded: {[entry.profiling_name for entry in recorded_entries()]}", flush=True)
model = fully_shard(Scale(), mesh=mesh) if mesh.size() > 1 else Scale()
data = torch.utils.data.DataLoader(torch.ones(64, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
settings = {"timeouts": {"chunk": 4.0}, "stragglers": "ignore"}
job = Trainer(model, optimizer, data=data, after_update=record, save_every=2, config=settings)
collect_an_event()
for step in job.steps(until=1_000_000):
    if (replica, rank) == (1, mesh.size() - 1) and contributors[-3:] == [2, 2, 2]:
        os.kill(os.getpid(), signal.SIGKILL) if life == 0 else time.sleep(1e4)
    time.sleep(0.3)
    for x in step:
        step.backward(model(x).mean())
