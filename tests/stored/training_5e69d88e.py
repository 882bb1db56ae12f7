"""The script of a job whose gradients depend on the scale of each rank's loss: ``weighted.py``.

Its ranks accumulate microbatches of unequal weights, an autograd function attaches an auxiliary loss, and a
hook clamps a gradient. It trains until SIGTERM, and each replica appends the weights on which it has computed
a step to ``computed-REPLICA.txt``. A replica does not begin while ``away-REPLICA`` exists. The other files
are those of ``train.py``, which is ``training_e153df53.py``. The job's description holds a digest of both
scripts, so do not edit them.
"""

import json
import os
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

from fthsdp import Trainer

if __package__:
    from . import training_e153df53 as train
else:
    import train

ROWS = 192
ACCUMULATION = 2


class AttachLoss(torch.autograd.Function):
    @staticmethod
    def forward(ctx, hidden, auxiliary_loss):
        return hidden

    @staticmethod
    def backward(ctx, gradient):
        return gradient, torch.tensor(1 / ACCUMULATION)


def loss_of(model, rows):
    hidden = model.layers[:2](rows)
    output = model.layers[2](AttachLoss.apply(hidden, hidden.square().mean()))
    output.register_hook(lambda gradient: gradient.clamp(-0.05, 0.05))
    return (output - rows.flip(1)).square().mean()


def weight_of(rows):
    return 1 + int(10 * rows[0, 0])


def optimizer_of(model):
    return torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)


def main(replica):
    torch.set_num_threads(1)
    model = train.Model("weighted")
    optimizer = optimizer_of(model)
    while Path(f"away-{replica}").exists():
        time.sleep(0.05)
    job = Trainer(
        model,
        optimizer,
        DataLoader([train.sample(index) for index in range(ROWS)], train.BATCH),
        accumulation=ACCUMULATION,
        batch="constant",
        after_update=lambda update: train.note_update(update.step),
        config={"timeouts": {"start_grace": 5}},
    )
    for step in job.steps(until=10_000):
        train.hold(job.step + 1)
        time.sleep(0.2)
        for rows in step:
            step.backward(loss_of(model, rows), weight_of(rows))
        if os.environ["RANK"] == "0" and not step.warm_up:
            with Path(f"computed-{replica}.txt").open("a") as file:
                file.write(json.dumps([job.step, train.weights_of(model)]) + "\n")


if __name__ == "__main__":
    main(os.environ["FTHSDP_REPLICA"])
