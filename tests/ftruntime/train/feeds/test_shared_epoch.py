"""A stream whose epoch lives outside its loader, as open_clip's does, is told how to attach it."""

import multiprocessing

import pytest
from torch.utils.data import DataLoader, IterableDataset

from fthsdp import ConfigError, Sharded

from .fed import FedJob


class Files(IterableDataset):
    def __init__(self, shard=0):
        self.shard, self.epoch = shard, multiprocessing.Value("i")

    def __iter__(self):
        return iter([100 * self.shard + 2 * self.epoch.value + row for row in range(2)])


def test_the_refusal_says_how_to_attach_the_epoch():
    with pytest.raises(ConfigError, match=r"Sharded\(.*loader.set_epoch = "):
        FedJob(lambda: DataLoader(Files(), 2))


@pytest.mark.parametrize(("is_attached", "rows", "warnings"), [(False, 4, 1), (True, 12, 0)])
def test_only_an_epoch_that_is_not_attached_gets_a_warning(is_attached, rows, warnings, capfd):
    def make(shard, shards):
        loader = DataLoader(Files(shard), 2)
        if is_attached:
            loader.set_epoch = lambda epoch: setattr(loader.dataset.epoch, "value", epoch)
        return loader

    assert len(set(FedJob(lambda: Sharded(make, 2), samples=2).run(3).values())) == rows
    assert capfd.readouterr().err.count("loader.set_epoch = ") == warnings
