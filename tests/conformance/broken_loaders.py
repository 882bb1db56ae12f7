"""Iterable loaders that are broken in one way each, and the tests that must notice (mutants.py)."""

import os
import random
from typing import ClassVar

import numpy as np
import pytest
from torch.utils.data import DataLoader, IterableDataset

from conformance.loaders import LoaderConformance
from ftruntime.train.feeds import Sharded

BESIDE = "test_g5_a_shard_is_the_same_beside_others"
ONCE = "test_g5_an_epoch_has_each_sample_once"
EXACT = "test_g5_a_state_that_the_trainer_accepts_is_exact"
CONTINUES = "test_g7_a_resumed_loader_continues_without_reading_again"
JOB = "test_g5_a_job_with_restarts_reads_what_one_without_does"
ELSEWHERE = "test_g5_another_process_reads_the_same"
SAMPLES = 100


class Loader:
    epoch = at = loaded = 0

    def __init__(self, shard, shards):
        self.shard, self.shards = shard, shards

    def set_epoch(self, epoch):
        self.epoch = epoch

    def seed(self):
        return self.epoch

    def order(self):
        return random.Random(self.seed()).sample(range(SAMPLES), SAMPLES)

    def own(self):
        return self.order()[self.shard :: self.shards]

    def __iter__(self):
        own = self.own()
        while self.at < len(own):
            self.at += 2
            yield np.array(own[self.at - 2 : self.at])

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.at = self.loaded = state["at"]


class Base(LoaderConformance):
    capabilities, samples = frozenset({"stateful"}), SAMPLES
    loader, fails, exact = Loader, frozenset(), False

    @pytest.fixture
    def make(self):
        loader = self.loader
        return lambda: Sharded(loader, 2)


class TestGood(Base):
    """Nothing is wrong with it."""


class TestShufflesEachShardWithItsOwnSeed(Base):
    fails = frozenset({ONCE})

    class loader(Loader):
        def seed(self):
            return self.epoch * (self.shard + 1)


class TestPadsShardsToEqualLength(Base):
    fails, says = frozenset({ONCE}), "in batch 0 of shard 0 and in batch 16 of shard 1"

    class loader(Loader):
        def order(self):
            return super().order() + super().order()[: -SAMPLES % self.shards]


class TestDropsTheRemainder(Base):
    fails, says = frozenset({ONCE}), "99, by shard [33, 33, 33]"

    class loader(Loader):
        def own(self):
            return super().own()[: SAMPLES // self.shards]


class TestEveryWorkerReadsEverything(Base):
    fails = frozenset({ONCE})

    class Numbers(IterableDataset):
        def __iter__(self):
            return iter(range(SAMPLES))

    @pytest.fixture
    def make(self):
        return lambda: DataLoader(self.Numbers(), 2, num_workers=2)


class TestShardsShareAnIndex(Base):
    fails = frozenset({BESIDE})

    class loader(Loader):
        index: ClassVar = []

        def own(self):
            self.index[:] = super().own()
            return self.index


class TestReusesItsBuffer(Base):
    """It passes, because the trainer copies each batch."""

    fails = frozenset()

    class loader(Loader):
        def __iter__(self):
            buffer = np.zeros(2, int)
            for batch in super().__iter__():
                buffer[: len(batch)] = batch
                yield buffer[: len(batch)]


class TestSkipsItsOffsetInTheNextFileToo(Base):
    """Files have ten samples. The first batch after a restart is right."""

    fails = frozenset({EXACT, JOB})

    class loader(Loader):
        def __iter__(self):
            for batch in super().__iter__():
                yield batch
                self.at += 0 if self.at % 10 else self.loaded % 10


class TestSavingDropsAPrefetchedBatch(Base):
    fails, says = frozenset({EXACT, JOB}), "what was batch 2"

    class loader(Loader):
        def state_dict(self):
            self.at += 2
            return super().state_dict()


class TestCountsFromTheLastResume(Base):
    fails, report = frozenset({CONTINUES}), "KempnerInstitute/KempnerForge#57"

    class loader(Loader):
        def state_dict(self):
            return {"at": self.at - self.loaded}


class TestResumesWithTheFirstEpochsOrder(Base):
    fails, report = frozenset({CONTINUES}), "huggingface/accelerate#4195"

    class loader(Loader):
        def seed(self):
            return 0 if self.loaded else self.epoch


class TestSplitsByTheRank(Base):
    fails, says = frozenset({ELSEWHERE}), "RANK=5"

    class loader(Loader):
        def __init__(self, shard, shards):
            super().__init__((shard + int(os.environ.get("RANK", 0))) % shards, shards)


class TestShufflesLaterEpochsByHash(Base):
    fails, says = frozenset({ELSEWHERE}), "PYTHONHASHSEED="

    class loader(Loader):
        def seed(self):
            return self.epoch and hash(f"epoch {self.epoch}")
