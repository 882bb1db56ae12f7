"""Tests iterable data: ``Sharded``, or a DataLoader over an iterable dataset (docs/data.md).

    class TestMine(LoaderConformance):
        capabilities = frozenset({"stateful"})

        @pytest.fixture
        def make(self):
            return lambda: Sharded(open_shard, batch_size=8)  # as for Trainer(data=...)

The ledger counts the batches of each shard. So a batch's number must mean the same batch in every process,
also after ``load_state_dict``. The trainer itself verifies only the first batch after that call. To test the
end of an epoch too, give data whose shards have fewer batches than the class attribute ``batches``.
"""

import random
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, ClassVar, Final

import pytest

from conformance.broken import Broken, Misuse, cut, hold
from conformance.samples.remote import packed_reading, read_elsewhere
from conformance.suite import Conformance, needs
from ftruntime.train.feeds import Sharded
from ftruntime.train.feeds.bookmarks import Bookmarks
from ftruntime.train.feeds.content import fingerprint, rows

from .reader import EPOCHS, EveryPosition, Reader, as_sharded, read_all

LIVES: Final = 5  # of the rank in a job with restarts


class LoaderConformance(Conformance):
    """Tests iterable data. Inherit from it, and provide the fixture ``make``, which builds a rank's data.

    shards:    the number of shards into which the data is split
    batches:   how many batches of each shard are compared
    distinct:  all samples of an epoch differ; False if the data has duplicates
    samples:   how many samples an epoch has in all shards together; 0: they are not counted
    maker:     ``make`` as MODULE:NAME, for other processes, if it cannot be pickled
    """

    CAPABILITIES: ClassVar = {"stateful": "without an exact state_dict, a restart reads its epoch again"}
    INAPPLICABLE: ClassVar = frozenset({"stateful"})
    shards: ClassVar[int] = 3
    batches: ClassVar[int] = 24
    distinct: ClassVar[bool] = True
    samples: ClassVar[int] = 0
    maker: ClassVar[str] = ""

    @pytest.fixture
    def sharded(self, make: Any) -> Sharded:
        for name, least in (("shards", 2), ("batches", 8)):
            if getattr(self, name) < least:
                raise Misuse(f"{name} is {getattr(self, name)}: it must be at least {least}")
        return as_sharded(make)

    def samples_in(self, batch: Any) -> list[Any]:
        """Split a batch of columns into its samples. Override this for batches of another layout."""
        if isinstance(batch, Mapping):
            batch = list(batch.values())
        elif getattr(batch, "ndim", 0) or (isinstance(batch, list | tuple) and rows(batch) is None):
            return list(batch)
        if not isinstance(batch, list | tuple):
            return [batch]
        columns = [self.samples_in(column) for column in batch]
        count = max(map(len, columns), default=0)
        return list(zip(*(column for column in columns if len(column) == count), strict=True))

    @pytest.mark.parametrize("epoch", EPOCHS)
    def test_g5_a_shard_is_the_same_beside_others(self, make: Any, sharded: Sharded, epoch: int) -> None:
        """Open shards must not affect each other: a rank that covers for absent replicas reads several."""
        shards = range(self.shards)
        alone = [Reader(as_sharded(make), n, self.shards, epoch).digests(self.batches) for n in shards]
        readers = {shard: Reader(sharded, shard, self.shards, epoch) for shard in reversed(shards)}
        for reader in readers.values():
            reader.history.append("it is opened again, and read in turn with the other shards")
        for number in range(self.batches):
            for shard, reader in readers.items():
                reader.expect(range(number, number + 1), alone[shard])

    @pytest.mark.parametrize("epoch", EPOCHS)
    def test_g5_an_epoch_has_each_sample_once(self, sharded: Sharded, epoch: int) -> None:
        seen: dict[str, str] = {}
        contents: list[list[str]] = [[] for _ in range(self.shards)]
        for shard, digests in enumerate(contents):
            batches = Reader(sharded, shard, self.shards, epoch).one_epoch(max(self.samples, self.batches))
            for number, batch in enumerate(batches):
                for sample in self.samples_in(batch):
                    digest, here = fingerprint(sample), f"batch {number} of shard {shard}"
                    if self.distinct and digest in seen:
                        promised = "no sample twice (if the data has duplicates, set distinct = False)"
                        raise Broken(promised, f"{cut(sample, 80)} in {seen[digest]} and in {here}")
                    seen[digest] = here
                    digests.append(digest)
            twin = contents.index(digests)
            hold(twin == shard, "shards differ", f"shards {twin} and {shard} have the same samples")
        counts = [len(digests) for digests in contents]
        hold(self.samples in (0, sum(counts)), f"{self.samples} samples", f"{sum(counts)}, by shard {counts}")

    def test_g5_a_batch_is_not_overwritten_by_later_ones(self, sharded: Sharded) -> None:
        """Batches must share no buffer: the trainer reads all microbatches of a step before it trains one."""
        reader = Reader(sharded, 0, self.shards)
        contents = (reader.get(number)[0] for number in range(self.batches))
        for number, (content, digest) in enumerate([(one, fingerprint(one)) for one in contents]):
            hold(fingerprint(content) == digest, f"batch {number} stays as it was", "a later read changed it")

    def _resumed(self, sharded: Sharded) -> Iterator[tuple[Reader, bool, range, list[str]]]:
        """Resume a new reader at each position that was saved within an epoch, and yield a tuple for each.

        The tuple has the reader, whether the trainer accepts the resumed state, the numbers of the batches
        that remain to be read, and the expected digests of all batches.
        """
        shard, epoch, saved = self.shards - 1, EPOCHS[-1], EveryPosition()
        expected = Reader(sharded, shard, self.shards, epoch).digests(self.batches)
        saver = Reader(sharded, shard, self.shards, epoch, saved)
        saver.history.append("state_dict is called before each batch")
        saver.expect(range(self.batches), expected)
        del saver  # and its workers
        for mark in saved.marks.values():
            if mark.offset:
                reader = Reader(sharded, shard, self.shards, epoch)
                yield reader, reader.resume(mark), range(mark.number + 1, self.batches), expected

    def test_g5_a_state_that_the_trainer_accepts_is_exact(self, sharded: Sharded) -> None:
        for reader, accepted, following, expected in self._resumed(sharded):
            if accepted:
                reader.expect(following, expected)

    @needs("stateful")
    def test_g7_a_resumed_loader_continues_without_reading_again(self, sharded: Sharded) -> None:
        """A loader must continue at the right batch after ``load_state_dict``. The test resumes before every
        batch, so that states saved by a resumed loader are tested too."""
        if not hasattr(sharded.make(0, self.shards), "state_dict"):
            raise Broken("a loader with state_dict, as 'stateful' is declared", "one without")
        saved = EveryPosition()
        reader = Reader(sharded, 0, self.shards, bookmarks=saved)
        for number in range(self.batches):
            reader.get(number)
            if saved.marks[number].offset and not reader.resume(saved.marks[number]):
                raise Broken(f"batch {number} after load_state_dict", "another batch", reader.history)

    @pytest.mark.randomised
    def test_g5_a_job_with_restarts_reads_what_one_without_does(self, sharded: Sharded) -> None:
        """Restart a reader several times from the saved positions, sometimes after a rollback."""
        chance = random.Random(self.seed)
        shard, every = chance.randrange(self.shards), chance.randint(2, 5)
        expected = Reader(sharded, shard, self.shards).digests(2 * self.batches)
        start, history = 0, [f"shard {shard} saves its state every {every} batches"]
        with TemporaryDirectory() as folder:
            for life in range(LIVES):
                stop = min(start + chance.randint(2, self.batches // 2), len(expected))
                reader = Reader(sharded, shard, self.shards, bookmarks=Bookmarks(Path(folder), every))
                reader.history = [*history, f"life {life} begins"]
                reader.expect(range(start, stop), expected)
                history.append(f"life {life} reads batches {start} to {stop - 1}")
                start = max(0, stop - chance.randrange(4))

    def test_g5_another_process_reads_the_same(self, make: Callable[[], Any], tmp_path: Path) -> None:
        """Compare with a process that has another rank, replica, hash seed and working directory."""
        expected = read_all(make, self.shards, self.batches)
        work = packed_reading(self, read_all, make, self.shards, self.batches)
        found, history = read_elsewhere(work, expected, tmp_path, [__name__])
        for (which, before), (_, now) in zip(expected, found, strict=True):
            hold(before == now, f"{which} is the same in every process", "another batch", history)
