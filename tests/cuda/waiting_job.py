"""A job of one replica, in which rank 1 fails while rank 0 fills its launch queue behind an all-gather.

Each life has the fault that the argument at its number names, and the life after the last fault ends at once.
"""

import ctypes
import os
import signal
import sys
import threading
import time
from pathlib import Path

import torch
from torch.distributed.fsdp import fully_shard

from fthsdp import Trainer, local_device, replica_mesh
from ftruntime.train.model.accelerator import OnDevice

HEALTHY_STEPS = 4
life, rank, device = int(os.environ["FTHSDP_LIFE"]), int(os.environ["RANK"]), local_device()
fault = [*sys.argv[1:], ""][life].split("+")
driver = ctypes.CDLL("libcuda.so.1")
waits = Path(f"waits-{life}")
if "blocks" in fault:
    os.environ["STAND_IN_LAUNCH_BLOCKS_ALL"] = "1"
layer = torch.sin
if "compiled" in fault:
    options = {"triton.autotune_pointwise": False, "compile_threads": 1}
    layer = torch.compile(lambda x: x.sin(), dynamic=False, options=options)
layer(torch.ones(8, device=device))


def await_full_queue():
    while not waits.exists():
        time.sleep(0.05)
    time.sleep(1)


def write_garbage(tensor):
    tensor.fill_(torch.nan)
    if hasattr(driver, "write_garbage"):  # the stand-in's kernels compute nothing
        driver.write_garbage(ctypes.c_void_p(tensor.data_ptr()), ctypes.c_size_t(tensor.nbytes))


class Deep(torch.nn.PReLU):
    def forward(self, x, fails):
        if fails and "garbage" in fault:  # as a codebook that the forward pass updates through ``.data``
            write_garbage(shard.data)
        if fails:
            waits.touch()
        for _ in range(4000 if fails else 1):
            x = layer(x)
        return x.sum() * self.weight


def after_update(update):
    if "routine" in fault and update.step == fails_at:  # the fault comes in the middle of this step's save
        save = OnDevice.save
        OnDevice.save = lambda *given: await_full_queue() or save(*given)
    if "update" in fault and (update.step, rank) == (fails_at, 1):  # the host is done, and the GPU is not
        driver.run_kernel(12_000)
        done = torch.cuda.current_stream().record_event()
        threading.Thread(target=lambda: done.synchronize() or print("the update is done")).start()


model = fully_shard(Deep(1024, device=device), mesh=replica_mesh())
shard = model.weight.to_local()
data = torch.utils.data.DataLoader(torch.ones(64, 8))
options = {"config": {"timeouts": {"round": 20, "chunk": 8}}, "save_every": 3 * HEALTHY_STEPS}
optimizer = torch.optim.SGD(model.parameters(), 0.1)
job = Trainer(model, optimizer, data, after_update=after_update, may_reset=["fails_at"], **options)
fails_at = None
for step in job.steps(until=1000):
    if fails_at is None and not step.warm_up:
        print(f"rank {rank} begins at step {step.number}")
        fails_at = step.number + HEALTHY_STEPS
        if "compiled" in fault:  # a rank notices another's silence only after their first reports
            time.sleep(4)
        if fault == [""]:
            job.stop()
    fails = step.number == fails_at
    if fails and rank == 1:
        await_full_queue()
        if "raises" in fault:
            raise OSError(f"a read has failed in life {life}")
        if "sigterm" in fault:
            os.kill(int(Path("leader").read_text()), signal.SIGTERM)
        time.sleep(1e4)
    if rank == 0:
        Path("leader").write_text(str(os.getpid()))
    for x in step:
        step.backward(model(x[0].to(device), fails).mean())
