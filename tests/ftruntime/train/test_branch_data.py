"""A job that begins with another's checkpoint keeps the position only in the same data."""

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from fthsdp import ConfigError, Mixture, Trainer
from ftruntime.checkpoints.runs import origin_of, write_skips
from ftruntime.protocol.batch import SampleRange


class Rows:
    def __init__(self, first, size=16):
        self.first, self.size = first, size

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        return range(self.first, self.first + self.size)[index]


class Stream(IterableDataset):
    def __init__(self, first):
        self.first = first

    def __iter__(self):
        return iter(Rows(self.first))


class Backwards(Rows):
    def __iter__(self):
        return reversed(range(self.size))


DATA = {
    "a list": lambda first: DataLoader(list(Rows(first)), 4, shuffle=True),
    "a class of the same size": lambda first: DataLoader(Rows(first), 4, shuffle=True),
    "a sampler": lambda first: DataLoader(Rows(first), 4, sampler=Backwards(0)),
    "a mixture": lambda first: DataLoader(Mixture([Rows(first, 8), Rows(first + 8, 8)], [1, 1]), 4),
    "a stream": lambda first: DataLoader(Stream(first), 4),
}


def train(data, until, **options):
    torch.manual_seed(0)
    model, trained = torch.nn.Linear(1, 1), []
    job = Trainer(model, torch.optim.SGD(model.parameters(), 0.1), data, **options)
    for step in job.steps(until):
        for rows in step:
            step.backward(model(torch.ones(1)).square().sum())
            trained += [] if step.warm_up else rows.tolist()
    return trained


@pytest.fixture
def parent(tmp_path, monkeypatch):
    def begin(data):
        with monkeypatch.context() as patch:
            patch.setenv("FTHSDP_CHECKPOINTS", str(tmp_path / "parent"))
            trained = train(data, 3)
        monkeypatch.setenv("FTHSDP_BEGIN_WITH", str(next(tmp_path.glob("parent/*/step-3-*"))))
        return trained

    return begin


@pytest.mark.parametrize("name", DATA)
def test_only_other_data_begins_at_its_first_row(name, parent):
    trained = parent(DATA[name](0))
    assert sorted(trained + train(DATA[name](0), 4)) == list(range(16))
    other = train(DATA[name](100), 7)
    assert sorted(other) == list(range(100, 116))
    assert other[0] in {"a stream": [100], "a sampler": [115]}.get(name, other)


def test_a_branch_counts_its_epochs_from_its_first_row_also_after_a_stop(parent, tmp_path, monkeypatch):
    parent(DATA["a list"](0))
    monkeypatch.setenv("FTHSDP_CHECKPOINTS", str(tmp_path / "branch"))
    data = DataLoader(Rows(100, 8), 4, shuffle=True)
    trained = train(data, 4, epochs=1)
    monkeypatch.setenv("FTHSDP_BEGIN_WITH", str(next(tmp_path.glob("branch/*/step-4-*"))))
    assert sorted(trained + train(data, None, epochs=1)) == list(range(100, 108))


def test_a_ramp_on_other_data_is_refused(parent):
    parent(DATA["a list"](0))
    with pytest.raises(ConfigError, match="ramps up cannot begin other data"):
        train(DATA["a list"](100), 7, accumulation={0: 1})


@pytest.mark.parametrize("name", ["a list", "a mixture", "a stream"])
def test_a_branch_on_the_same_data_skips_what_its_parent_was_told_to(name, parent, tmp_path):
    parent(DATA[name](0))
    checkpoint = next(tmp_path.glob("parent/*/step-3-*"))
    skipped, ledger = train(DATA[name](0), 4), origin_of(checkpoint).ledger
    write_skips(checkpoint.parent, [SampleRange(stream, at, 4) for stream, at in enumerate(ledger)])
    assert train(DATA[name](0), 4) != skipped
    assert sorted(train(DATA[name](100), 7)) == list(range(100, 116))
