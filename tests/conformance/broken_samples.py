"""Sources and datasets that are broken in one way each, and the tests that must notice (mutants.py)."""

import os
import random
import struct
import time

import pytest

from conformance.samples import SampleSourceConformance

ORDER = "test_g5_a_sample_is_the_same_in_any_order_of_calls"
JOB = "test_g5_a_job_with_restarts_reads_what_one_without_does"
ELSEWHERE = "test_g5_another_process_reads_the_same"
DIFFER = "test_g5_samples_differ"
AT_ONCE = "test_g5_threads_may_read_at_once"
EPOCH = 300_000


class Source:
    def number(self, stream, index):
        return index * 8 + stream

    def tokens(self, stream, index):
        return b"%d" % self.number(stream, index)


class Base(SampleSourceConformance):
    capabilities, distinct = frozenset({"importable"}), 100
    source, fails, exact = Source, frozenset(), False

    @pytest.fixture
    def make(self):
        return self.source


class TestGood(Base):
    """Nothing is wrong with it."""


class TestRepeatsASampleAfterResuming(Base):
    fails = frozenset({JOB})

    class source(Source):
        first, reads = None, 0

        def number(self, stream, index):
            self.first, self.reads = self.first or (stream, index), self.reads + 1
            repeats = self.reads == 2 and index > 1 and self.first == (stream, index - 1)
            return super().number(stream, index - repeats)


class TestResumesWithTheFirstEpochsOrder(Base):
    fails, report = frozenset({ORDER}), "huggingface/accelerate#4195"

    class source(Source):
        begins = None

        def number(self, stream, index):
            epoch, at = divmod(super().number(stream, index), EPOCH)
            self.begins = epoch if self.begins is None else self.begins
            return (at + 7919 * (epoch - self.begins)) % EPOCH


class TestSkipsAnEpochWhenResumedAtItsEnd(Base):
    fails, report = frozenset({JOB}), "meta-pytorch/data#1437"

    class source(Source):
        skipped = None

        def number(self, stream, index):
            if self.skipped is None:
                self.skipped = 1000 * (index > 0 and index % 1000 == 0)
            return super().number(stream, index + self.skipped)


class TestReadsAheadForOneRankOnly(Base):
    fails = frozenset({JOB})

    class source(Source):
        last = None

        def number(self, stream, index):
            buffered, self.last = self.last == (stream, index - 2), (stream, index)
            return super().number(stream, index - buffered)


class TestDependsOnTheRank(Base):
    fails, says = frozenset({ELSEWHERE}), "a process with RANK=5"

    class source(Source):
        def number(self, stream, index):
            return super().number(stream, index) + int(os.environ.get("RANK", "0"))


class TestShufflesLaterEpochsByHash(Base):
    fails, says = frozenset({ELSEWHERE}), "a process with PYTHONHASHSEED="

    class source(Source):
        def number(self, stream, index):
            epoch, at = divmod(super().number(stream, index), EPOCH)
            return (at + hash(f"epoch {epoch}")) % EPOCH if epoch else at


class TestSeedsByTheWorkingDirectory(Base):
    fails, says = frozenset({ELSEWHERE}), "a process with PWD="

    class source(Source):
        def number(self, stream, index):
            return super().number(stream, index) + random.Random(os.path.abspath("data")).getrandbits(32)


class TestStreamsOverlap(Base):
    fails, says = frozenset({DIFFER}), "(0, 1) and (1, 0) are equal"

    class source(Source):
        def number(self, stream, index):
            return random.Random(stream + index).getrandbits(64)


class TestRoundsHighIndexes(Base):
    fails = frozenset({DIFFER})

    class source(Source):
        def number(self, stream, index):
            return super().number(stream, int(*struct.unpack("f", struct.pack("f", index))))


class TestOverflowsAt32Bits(Base):
    fails = frozenset({"test_g5_it_never_ends"})

    class source(Source):
        def tokens(self, stream, index):
            return bytes([stream]) + index.to_bytes(4, signed=True)


class TestThreadsShareACursor(Base):
    fails = frozenset({AT_ONCE})

    class source(Source):
        def number(self, stream, index):
            self.cursor = super().number(stream, index)
            time.sleep(1e-5)
            return self.cursor


class TestDatasetAugmentsWithItsOwnGenerator(Base):
    fails = frozenset({ORDER})

    class source:
        def __init__(self):
            self.chance = random.Random(0)

        def __len__(self):
            return EPOCH

        def __getitem__(self, item):
            return {"input": item + self.chance.random()}


class TestDatasetDependsOnTheWorker(Base):
    fails, says = frozenset({AT_ONCE}), "2 forked DataLoader workers"

    class source:
        def __len__(self):
            return EPOCH

        def __getitem__(self, item):
            from torch.utils.data import get_worker_info

            return item + getattr(get_worker_info(), "id", 0)
