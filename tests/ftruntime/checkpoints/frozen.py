"""The saves of a rank whose weights are mostly frozen, without its threads."""

import numpy as np
import torch

from ftruntime.checkpoints.catalogue import damage
from ftruntime.driver.device.rank_state import RankState
from ftruntime.driver.worker import Worker
from ftruntime.protocol.plan import Base
from ftruntime.train.checkpoints.dcp_storage import TorchShelf
from ftruntime.train.state.trainee import TorchTrainee


def adapted(tied=True):
    torch.manual_seed(0)
    model = torch.nn.Module()
    model.embedding = torch.nn.Embedding(4001, 256).requires_grad_(False)
    model.adapter = torch.nn.Linear(256, 2)
    model.conv = torch.nn.Conv2d(8, 8, 3).requires_grad_(False).to(memory_format=torch.channels_last)
    model.teacher = torch.nn.Linear(256, 16).requires_grad_(False)
    model.head = torch.nn.Linear(256, 4001, bias=False).requires_grad_(False)
    if tied:
        model.head.weight = model.embedding.weight
    return model


def disk_bytes(folder):
    return sum({file.stat().st_ino: file.stat().st_size for file in folder.rglob("*.distcp")}.values())


class FrozenJob:
    def __init__(self, folder, model=None, step=0, writes_initial=True):
        self.model = model or adapted()
        self.step = step
        trained = [param for param in self.model.parameters() if param.requires_grad]
        self.trainee = trainee = TorchTrainee(self.model, torch.optim.AdamW(trained))
        self.frozen_bytes = sum(param.nbytes for param in self.model.parameters() if not param.requires_grad)
        self.shelf = TorchShelf(folder, trainee, 0, 1, "0-0")
        self.state = RankState(None, trainee, Worker(), trainee.place, None, Base(0, "", ()), audit=False)
        self.state.sample_commits()
        if writes_initial:
            self.shelf.write_initial()

    def update(self):
        self.step += 1
        self.model.adapter.weight.data.add_(1)
        self.state._record_change()
        self.committed = np.concatenate([self.trainee.place.fetch(view) for view in self.trainee.state()])

    def write(self, copy):
        path = self.shelf.folder / f"step-{self.step}-a"
        self.shelf.write(path.name, copy)
        assert not damage(path)
        assert np.array_equal(self.shelf.read(path.name, len(copy)), self.committed)
        return path

    def copy(self):
        return self.state.begin_checked_copy()()

    def save(self):
        self.update()
        return self.write(self.copy())
