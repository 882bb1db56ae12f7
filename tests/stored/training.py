"""The training script of the job that release 033fc3d stored: two replicas of two ranks, one of which dies
once.

That release had a loop of its own for a source of bytes, with ``loss.backward()`` on a sum, and took the
batch from ``samples_per_step=``. This is its script after the upgrade steps of the changelog.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard

from ftruntime.train import Trainer, replica_mesh

SAMPLES, WIDTH = 4, 8
DIES_AT, BACK_BY = 6, 16  # steps between these are slow, so that the replica that died can return


class Numbers:
    """Sample ``index`` of ``stream`` is eight bytes that name both."""

    batch_size = SAMPLES // 2

    def tokens(self, stream, index):
        return bytes((17 * stream + 31 * index + 7 * place) % 251 for place in range(WIDTH))


def loss_of(model, samples):
    rows = torch.tensor([list(sample) for sample in samples]) / 251
    return (model(rows) - rows.flip(1)).square().sum()


def die(folder):
    """As a GPU does that fails; who judges the job finds it noted."""
    fault = ["fault", time.monotonic(), {"kind": "crash", "rank": [1, 0]}]
    (folder / "faults.jsonl").write_text(json.dumps(fault) + "\n")
    os.kill(os.getpid(), signal.SIGKILL)


def save(model, file):
    """All ranks of a replica together."""
    state = {name: param.full_tensor().tolist() for name, param in model.named_parameters()}
    if os.environ["RANK"] == "0":
        file.write_text(json.dumps(state))
    return True


def main(steps, slow_s, folder):
    torch.manual_seed(0)
    torch.set_num_threads(1)
    mesh = replica_mesh()
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))
    fully_shard(model, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 5, 0.5)
    trainer = Trainer(
        model, optimizer, Numbers(), scheduler=scheduler, save_every=5, audit=True,
        config={"checkpoints_kept": 1},
    )  # fmt: skip
    first = os.environ["FTHSDP_REPLICA"], os.environ["RANK"], os.environ["FTHSDP_LIFE"]
    begun = False
    for step in trainer.steps(until=steps):
        if not begun and not step.warm_up:
            begun = save(model, folder / f"begin-{step.number}-{first[0]}.json")
        if first == ("1", "0", "0") and step.number == DIES_AT and not step.warm_up:
            die(folder)
        for samples in step:
            step.backward(loss_of(model, samples) / len(samples))
        if DIES_AT <= step.number < BACK_BY and not step.warm_up:
            time.sleep(slow_s)
    save(model, folder / f"end-{trainer.step}-{first[0]}.json")


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]), Path(sys.argv[3]))
