"""Replicas of one GPU sum by NCCL during the backward pass, and then wait for the whole device.

The arguments are how replica 1 fails in step 4 ("forward", "backward" or "killed"), and one of ``WAITS``.
"""

import ctypes
import os
import signal
import sys
import time

import torch
from torch.distributed.fsdp import fully_shard

from fthsdp import Trainer, local_device, replica_mesh
from ftruntime.ftar.library import collective

WAITS = {
    "synchronize": torch.cuda.synchronize,
    "empty_cache": torch.cuda.empty_cache,
    "with-the-gil": torch.accelerator.empty_cache,
}
LAYERS, WIDTH = 8, 1 << 17
fault, wait = sys.argv[1:]
replica, life = (int(os.environ[name]) for name in ("FTHSDP_REPLICA", "FTHSDP_LIFE"))
pace = (ctypes.c_double * 3).in_dll(ctypes.CDLL("libcuda.so.1"), "stand_in_pace")
print(f"replica {replica} starts", flush=True)


class Layer(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.empty(WIDTH, device=local_device()))

    def forward(self, x):
        return self.weight * x


def hang(*_):
    time.sleep(3)  # the others have started more collectives by then
    os.kill(os.getpid(), signal.SIGKILL) if fault == "killed" else time.sleep(1e4)


def all_reduce(self, wanted, plain=collective.Collective.all_reduce):
    try:
        plain(self, wanted)
    except collective.Failure as error:
        print(f"replica {replica} accuses {list(error.report.accused)}: {error}", flush=True)
        raise


def abort(self, plain=collective.Collective._abort):
    print(f"the watchdog of replica {replica} aborts", flush=True)
    plain(self)


def record(update):
    print(f"replica {replica} has step {update.step} with {update.replicas}", flush=True)


collective.Collective.all_reduce, collective.Collective._abort = all_reduce, abort
model = torch.nn.Sequential(*(Layer() for _ in range(LAYERS)))
mesh = replica_mesh()
for module in (*model, model):  # which makes a bucket of each small layer
    fully_shard(module, mesh=mesh)
# A round that ends only at its own timeout outlasts the test.
timeouts = {"start_grace": 300, "chunk": 6, "round": 1000, "lease": 1500, "close": 2000}
settings = {"timeouts": timeouts, "stragglers": "ignore", "ftar": {"wire_dtype": "bfloat16"}}
data = torch.utils.data.DataLoader(torch.ones(64, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in Trainer(model, optimizer, data=data, after_update=record, config=settings).steps(until=1_000_000):
    is_due = step.number == 4 and life == 0 and step.first_attempt
    if is_due and replica == 1 and fault == "forward":
        hang()
    for x in step:
        middle = model[: LAYERS - 3](x.to(local_device()).expand(64, WIDTH))
        if is_due and replica == 1 and fault in ("backward", "killed"):
            middle.register_hook(hang)
        loss = model[LAYERS - 3 :](middle).mean()
        pace[0] = 0.05 * is_due  # seconds for each kernel, so that the GPU is still in the pass below
        step.backward(loss)
        pace[0] = 0.0
    time.sleep(1.5 if is_due else 0.2)
    WAITS[wait]()
