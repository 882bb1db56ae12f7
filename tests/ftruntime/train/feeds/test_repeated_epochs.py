"""A process may begin an epoch several times. It then reads the plain loop's rows, or is refused."""

import random
from contextlib import closing
from itertools import chain

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from fthsdp import ConfigError, Trainer
from ftruntime.train.feeds import feed_of
from tests.ftruntime.train.feeds.fed import FedJob
from tests.ftruntime.train.feeds.test_epoch_marks import restart_and_step

ROWS = range(42)


class Data:
    size = 0

    def __init__(self):
        self.rows, self.pairs = list(ROWS), [(f"{row}.jpg", row) for row in ROWS]
        self.array, self.tensor = np.arange(42.0).repeat(3).reshape(42, 3), torch.arange(42)
        self.table = pd.DataFrame({"row": ROWS})

    def __len__(self):
        return len(ROWS)

    def __getitem__(self, index):
        return 100 * self.size + self.rows[index]

    def change(self, edit, epoch):
        exec(edit, {"data": self, "epoch": epoch, "random": random, "np": np, "ROWS": ROWS})


class InSetEpoch:
    epoch = 0

    def __init__(self, data, edit):
        self.data, self.edit = data, edit

    def __len__(self):
        return len(ROWS)

    def set_epoch(self, epoch):
        self.data.change(self.edit, epoch)

    def __iter__(self):
        return iter(ROWS)


class InIter(InSetEpoch):
    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        self.data.change(self.edit, self.epoch)
        return iter(ROWS)


class OwnEpochs(Data):
    def set_epoch(self, epoch):
        self.change(self.edit, epoch)


def loader_of(kind, edit, **options):
    if kind is OwnEpochs:
        (data := OwnEpochs()).edit = edit
        return DataLoader(data, 6, **options)
    return DataLoader(data := Data(), 6, sampler=kind(data, edit), **options)


def plain_rows(loader, epochs):
    owner = loader.dataset if isinstance(loader.dataset, OwnEpochs) else loader.sampler
    return [int(row) for epoch in range(epochs) for row in owner.set_epoch(epoch) or chain(*loader)]


def trained_rows(loader, steps, **options):
    model, rows = nn.Linear(1, 1), []
    job = Trainer(model, torch.optim.SGD(model.parameters(), 0.0), loader, accumulation=2, **options)
    for step in job.steps(steps):
        for batch in step:
            step.backward(model(batch[:, None].float()).mean())
            rows += [] if step.warm_up else batch.tolist()
    return rows


BY_EPOCH = "data.rows = random.Random(epoch).sample(ROWS, 42)"
KINDS = pytest.mark.parametrize("kind", [InSetEpoch, InIter, OwnEpochs])


@KINDS
@pytest.mark.parametrize(
    "edit",
    [
        BY_EPOCH,
        "data.rows.sort(); random.Random(epoch).shuffle(data.rows)",
        "data.size = epoch",
        "data.table = data.table.sort_index().sample(frac=1, random_state=epoch)",
        "if epoch == 2: data.size = 3",
    ],
)
def test_steps_that_span_epochs_have_the_rows_of_the_plain_loop(kind, edit):
    assert trained_rows(loader_of(kind, edit), 14) == plain_rows(loader_of(kind, edit), 4)


@pytest.mark.parametrize("kind", [InSetEpoch, InIter])
@pytest.mark.parametrize("workers", [{}, {"num_workers": 1, "persistent_workers": True}], ids=["0", "1"])
def test_replicas_that_lag_restart_and_roll_back_train_each_row_once_in_an_epoch(kind, workers, tmp_path):
    def make():
        feed = feed_of(loader_of(kind, BY_EPOCH, **workers), epochs=4)
        feed.confirm_changes(begins_job=False)
        return feed

    with closing(FedJob(make, 2, 1, 6, tmp_path)) as job:
        job.run(faults=random.Random(1))
    assert sorted(job.values()) == sorted(plain_rows(loader_of(kind, BY_EPOCH), 4))


@KINDS
@pytest.mark.parametrize(
    ("name", "edit"),
    [
        ("rows", "random.Random(epoch).shuffle(data.rows)"),
        ("rows", "if epoch: data.rows = random.Random(epoch).sample(data.rows, 42)"),
        ("pairs", "random.Random(epoch).shuffle(data.pairs)"),
        ("array", "np.random.default_rng(epoch).shuffle(data.array)"),
        ("tensor", "data.tensor = data.tensor.roll(epoch)"),
        ("table", "data.table = data.table.sample(frac=1, random_state=epoch)"),
        ("size", "data.size += 8"),
    ],
)
def test_a_change_that_builds_on_the_last_one_is_refused_before_it_is_trained(kind, name, edit):
    # A dataset's own second epoch is not tried early. It begins in the fourth step.
    steps = 4 if kind is OwnEpochs and name in ("rows", "tensor") and "shuffle" not in edit else 1
    with pytest.raises(ConfigError, match=f"another value in the dataset's '{name}.* from the epoch alone"):
        trained_rows(loader_of(kind, edit), steps)


@pytest.mark.parametrize(("steps", "epochs"), [(1, 5), (14, None)], ids=["counted", "endless"])
def test_such_a_change_in_a_later_epoch_is_refused_before_that_is_trained(steps, epochs):
    loader = loader_of(InSetEpoch, "if epoch == 3: random.Random(0).shuffle(data.rows)")
    with pytest.raises(ConfigError, match="'rows' each time that epoch 3"):
        trained_rows(loader, steps, epochs=epochs)


class Shards(Data):
    """Keeps the file of its epoch open, and adds an offset in place from the second epoch on."""

    def __init__(self, folder):
        self.folder, self.epoch, self.file, self.offset = folder, 0, (folder / "0").open("rb"), np.zeros(1)

    def set_epoch(self, epoch):
        if epoch:
            self.offset[:] = 1000
        if epoch != self.epoch:
            self.file.close()
            self.epoch, self.file = epoch, (self.folder / str(epoch)).open("rb")

    def __getitem__(self, index):
        self.file.seek(index)
        return self.file.read(1)[0] + int(self.offset[0])


def test_a_dataset_is_not_given_an_epoch_before_its_time(tmp_path):
    for epoch in range(2):
        (tmp_path / str(epoch)).write_bytes(bytes(100 * epoch + row for row in ROWS))
    rows = trained_rows(DataLoader(data := Shards(tmp_path), 6), 7)
    data.file.close()
    assert rows == [*ROWS, *(1100 + row for row in ROWS)]


@KINDS
def test_random_rows_in_each_epoch_are_accepted_if_the_data_may_differ(kind):
    loader = loader_of(kind, "data.rows = random.choices(range(1000), k=42)")
    rows = trained_rows(loader, 7, config={"same_data": False})
    assert len(rows) == 84 and rows[:42] != rows[42:]


@pytest.mark.parametrize("edit", ["if epoch == 5: data.size = 3", "if epoch % 5 == 0: data.size = epoch"])
def test_a_restart_is_not_refused_for_a_change_in_an_epoch_that_it_tries_to_skip(edit, tmp_path):
    edit = f"data.epoch = epoch\n{edit}"

    def make():
        feed = feed_of(loader_of(InSetEpoch, edit))
        feed.confirm_changes(begins_job=False)
        return feed

    with closing(FedJob(make, 1, 1, 6, tmp_path)) as job:
        restart_and_step(job.run(47))
        job.run(8)
    assert job.values() == plain_rows(loader_of(InSetEpoch, edit), 8)
