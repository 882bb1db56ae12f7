"""What a source of samples (``ftruntime.data.SampleSource``) or a map-style dataset must do (design 3.6).

    class TestMine(SampleSourceConformance):
        capabilities = frozenset({"importable"})

        @pytest.fixture
        def make(self):
            return open_corpus

The ledger records which sample numbers were trained. So exactly-once holds only if a number means the same
sample in every process, whatever was read before.
"""

import itertools
import random
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, ClassVar, Final

import pytest

from conformance.broken import Misuse, hold
from conformance.suite import Conformance, needs
from ftruntime.data import SampleId, SampleSource

from .dataset import DatasetSource, as_source
from .reads import STREAMS, Make, Read, changed, hold_consistent, of_a_job, sample
from .remote import packed_reading, read_all, read_elsewhere

FAR: Final = 10**9
STARTS: Final = (0, *(10**power for power in range(1, 10)), 2**31 - 2, 2**32 - 2)  # in many epochs


class SampleSourceConformance(Conformance):
    """Tests a source of samples. Inherit from it, and provide the fixture ``make``: a function that opens the
    source as each rank does, with ``STREAMS`` streams or more.

    maker:     that function as MODULE:NAME, for other processes, if it cannot be pickled
    distinct:  the index below which no two samples of any streams are equal; 0: there may be duplicates
    """

    SEAMS: ClassVar = (SampleSource,)
    CAPABILITIES: ClassVar = {"importable": "it is not opened in other processes, which may read differently"}
    maker: ClassVar[str] = ""
    distinct: ClassVar[int] = 0

    @pytest.fixture
    def open_source(self, make: Any) -> Make:
        if not callable(make):
            raise Misuse(f"the fixture 'make' gives a {type(make).__name__}: give a function that opens it")
        return lambda: as_source(make())

    def test_g5_a_sample_is_bytes(self, open_source: Make) -> None:
        sample(open_source(), 0, 0)

    @pytest.mark.randomised
    def test_g5_a_sample_is_the_same_in_any_order_of_calls(self, open_source: Make) -> None:
        chance = random.Random(self.seed)
        starts = [start + chance.randrange(start + 1) for start in STARTS]
        reads = [
            Read(1, stream, range(n, n + 2)) for n in starts for stream in chance.sample(range(STREAMS), 2)
        ]
        backwards = [Read(2, read.stream, read.indexes[::-1]) for read in reversed(reads)]
        hold_consistent(open_source, [*reads, *backwards, *chance.sample(reads, len(reads))])

    @pytest.mark.randomised
    @pytest.mark.parametrize(("start", "steps"), [(0, 20), (FAR, 4)], ids=["from the start", "resumed late"])
    def test_g5_a_job_with_restarts_reads_what_one_without_does(
        self, open_source: Make, start: int, steps: int
    ) -> None:
        reads = list(of_a_job(random.Random(self.seed), start, steps))
        indexes = range(max(0, start - 3), max(read.indexes.stop for read in reads))
        hold_consistent(open_source, [*(Read(0, stream, indexes) for stream in range(STREAMS)), *reads])

    def test_g5_it_never_ends(self, open_source: Make) -> None:
        read_all(open_source, _spread())

    def test_g5_samples_differ(self, open_source: Make) -> None:
        """Samples must depend on their index and their stream. Some duplicates are allowed."""
        source = open_source()
        for start in (0, FAR):
            along = {sample(source, 0, start + index) for index in range(30)}
            hold(len(along) > 1, "samples depend on their index", f"30 equal ones from index {start} on")
        across = {tuple(sample(source, stream, index) for index in range(4)) for stream in range(STREAMS)}
        hold(len(across) > 1, "samples depend on their stream", f"{STREAMS} streams that begin alike")
        first: dict[bytes, SampleId] = {}
        for at in itertools.product(range(STREAMS), range(min(self.distinct, 2000))):
            twin = first.setdefault(sample(source, *at), at)
            promised = f"no sample twice below index {self.distinct}"
            hold(twin == at, promised, f"(stream, index) {twin} and {at} are equal")

    def test_g5_threads_may_read_at_once(self, open_source: Make) -> None:
        """Concurrent reads must return the same samples as serial ones. As in a job, a source is read on
        threads, and a dataset in worker processes."""
        source, wanted = open_source(), [(index % 5, index) for index in range(400)]
        expected = [sample(source, *one) for one in wanted]
        if isinstance(source, DatasetSource):
            readers, found = "2 forked DataLoader workers", source.read_in_workers(wanted)
        else:
            readers, found = "4 threads", _read_on_threads(source, wanted)
        _hold_same(wanted, expected, found, ["one thread reads it", f"{readers} read at once"])

    @needs("importable")
    def test_g5_another_process_reads_the_same(self, make: Callable[[], Any], tmp_path: Path) -> None:
        """Compare with a process that has another rank, replica, hash seed and working directory."""
        wanted = _spread()
        work = packed_reading(self, read_all, make, wanted)
        needs_torch = isinstance(as_source(make()), DatasetSource)
        preload = [__name__, "ftruntime.train.feeds"] if needs_torch else [__name__]
        expected = read_all(make, wanted)
        _hold_same(wanted, expected, *read_elsewhere(work, expected, tmp_path, preload))


def _hold_same(wanted: list[SampleId], expected: list[bytes], found: list[bytes], history: list[str]) -> None:
    for at, before, now in zip(wanted, expected, found, strict=True):
        if before != now:
            raise changed(at, before, now, history)


def _spread() -> list[SampleId]:
    return [(stream, start + n) for start in STARTS for stream in (0, 3, STREAMS - 1) for n in range(4)]


def _read_on_threads(source: SampleSource, wanted: list[SampleId]) -> list[bytes]:
    usual = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)  # or a quick source is never interrupted
    try:
        with ThreadPoolExecutor(4) as threads:
            return list(threads.map(lambda one: sample(source, *one), wanted))
    finally:
        sys.setswitchinterval(usual)
