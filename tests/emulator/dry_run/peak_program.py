"""A job of two replicas on mock GPUs, in which each process notes its peak memory for ``test_peaks.py``.

    peak_program.py kill|edit|edit-and-wait|pause|left-out

The last rank of replica 1 is killed in a backward pass, maybe after an edit of this file. Or that replica
pauses before a forward pass, or catches up between it and the backward pass.
"""

import hashlib
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch.distributed.fsdp import fully_shard

from emulator import gpu
from emulator.dry_run.mock_ftar import MockPlatform
from fthsdp import Trainer, replica_mesh
from ftruntime.ftar import backends
from tests.emulator.gpu.activations import Layer

WIDTH, LAYERS, FAULT_STEP = 256, 16, 2


def note(**fields):
    with open("notes.jsonl", "a") as file:
        file.write(json.dumps(fields) + "\n")


def take_peak():
    """Return the bytes a parameter that were allocated at most, since the last call."""
    peak = torch.cuda.max_memory_allocated() / (LAYERS * WIDTH * WIDTH)
    torch.cuda.reset_peak_memory_stats()
    return peak


def wait_for(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def wait_for_steps_of_the_other(count):
    before = len(list(Path().glob("alone-*")))
    wait_for(lambda: len(list(Path().glob("alone-*"))) >= before + count)


def pause_twice(job):
    """The other replica must train on during the pauses, and during the rest of this step."""
    for _ in range(2):
        with job.pause():
            wait_for_steps_of_the_other(1)
        wait_for_steps_of_the_other(3)


def catch_up_in_mid_pass(job):
    """Leave the job and return at once. The state is fetched, and cannot be installed until the pass ends."""
    job.driver.pause(True)
    wait_for_steps_of_the_other(1)
    job.driver.pause(False)
    wait_for_steps_of_the_other(6)


def main(fault):
    machine = gpu.install("h100:4", compute_bytes=1 << 62, order_seed=1)
    backends.platform = MockPlatform(machine)
    mesh = replica_mesh()
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(Layer(WIDTH, 3) for _ in range(LAYERS)))
    for module in (*model, model):
        fully_shard(module, mesh=mesh)

    def after_update(update):
        if update.replicas == 1 and update.step > FAULT_STEP:
            Path(f"alone-{update.step}").touch()
        if update.step > FAULT_STEP + 1 and update.replicas == 2:
            job.stop()

    data = torch.utils.data.DataLoader(torch.randn(4096, WIDTH))
    config = {"min_replicas": 2} if fault == "edit-and-wait" else {}
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    # With a constant batch, a survivor would accumulate, and so hold its gradients beside its activations.
    options = {"batch": "elastic", "config": config, "save_last": False}
    job = Trainer(model, optimizer, data, after_update=after_update, **options)
    warm_up, passes = None, []
    for step in job.steps(1000):
        purpose = job._work.purpose.name
        passes.append((purpose, step.number))
        is_hit = (job.me.replica, job.me.life, step.number, purpose) == (1, 0, FAULT_STEP, "STEP")
        if is_hit and fault == "pause" and step.first_attempt:
            pause_twice(job)
        elif is_hit and fault not in ("pause", "left-out") and job.me.position == job.me.ranks - 1:
            if fault != "kill":
                Path(__file__).write_text(Path(__file__).read_text() + "EDITED = True\n")
            model[LAYERS // 2].register_full_backward_hook(lambda *_: os.kill(os.getpid(), signal.SIGKILL))
        elif job.last_update is not None and job.last_update.replicas == 1:
            time.sleep(0.3)  # the other replica needs the cores
        for x in step:
            loss = model(x.cuda()).square().mean()
            if is_hit and fault == "left-out" and step.first_attempt:
                catch_up_in_mid_pass(job)
            step.backward(loss)
        if purpose == "WARM_UP":
            warm_up = take_peak()
    later = take_peak()
    weights = torch.cat([param.full_tensor().detach().cpu().flatten() for param in model.parameters()])
    digest = hashlib.sha256(weights.numpy()).hexdigest()
    races = list(map(str, machine.races))
    place = {"replica": job.me.replica, "ranks": job.me.ranks}
    note(**place, warm_up=warm_up, later=later, passes=passes, digest=digest, races=races)


if __name__ == "__main__":
    main(sys.argv[1])
