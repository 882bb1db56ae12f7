"""Two jobs with the Trainer's aliases of release 0.11, or with ``UPGRADED=1`` after the upgrade steps.

``python training_aliases.py source|dataset STEPS`` runs as two ranks, and writes ``end.json``.
"""

import json
import os
import sys
from pathlib import Path

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from fthsdp import Trainer, replica_mesh

RANKS, BATCH, WIDTH = 2, 2, 8


class Numbers:
    def tokens(self, stream, index):
        return bytes((17 * stream + 31 * index + 7 * place) % 251 for place in range(WIDTH))


class Model(nn.Linear):
    """The state of the loop that a positional source selected had neither kind of buffer."""

    def __init__(self):
        super().__init__(WIDTH, WIDTH)
        self.register_buffer("mask", torch.arange(WIDTH) % 3)
        self.register_buffer("cache", torch.linspace(1, 2, WIDTH), persistent=False)

    def forward(self, samples):
        rows = torch.stack([torch.tensor(list(sample)) for sample in samples]) / 251
        return (super().forward(rows * self.mask * self.cache) - rows.flip(1)).square().sum()


class Average:
    def __init__(self, param):
        self.param, self.value, self.steps = param, param.detach().clone(), []

    def update(self, update):
        self.value.lerp_(self.param.detach(), 0.25)
        self.steps.append(update.step)

    def state_dict(self):
        return {"value": self.value, "steps": self.steps}

    def load_state_dict(self, state):
        self.value.copy_(state["value"])
        self.steps = state["steps"]


def main(kind, steps):
    mesh = replica_mesh()
    torch.manual_seed(5)
    model = fully_shard(Model(), mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    average = Average(model.weight)
    more = {"scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5), "after_update": average.update}
    data = Numbers() if kind == "source" else [Numbers().tokens(0, index) for index in range(20)]
    if is_upgraded := os.environ.get("UPGRADED"):
        Numbers.batch_size = BATCH
        more |= {"state": {"average": average}, "batch": "constant", "save_every": 3, "save_last": True}
        data = data if kind == "source" else DataLoader(data, BATCH)
        job = Trainer(model, optimizer, data, config={"compare_every": 2}, **more)
    else:
        config = {"batch": "constant", "checkpoint_every": 3, "save_last": True, "checksum_every": 2}
        more |= {"others": [average], "samples_per_step": RANKS * BATCH}
        job = Trainer(model, optimizer, source=data, config=config, **more)
    trained = []
    for step in job.steps(until=steps):
        trained += [step.number] * (not step.warm_up)
        if kind == "source" and not is_upgraded:
            model(step.samples).backward()
            continue
        for samples in step:
            step.backward(model(samples) / len(samples))
    tensors = torch.cat([one.full_tensor().flatten() for one in (*model.parameters(), average.value)])
    if job.is_main:
        end = {"trained": trained, "averaged": average.steps, "tensors": tensors.tolist()}
        Path("end.json").write_text(json.dumps(end))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
