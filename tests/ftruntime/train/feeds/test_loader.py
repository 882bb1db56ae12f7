"""Tests that prefetching is only speculation: the plan decides what is read, whether the prefetch was right,
wrong, failed or late."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from ftruntime.data.loader import Prefetcher
from tests.ftruntime.train.feeds.jobs import AtOnce, ToldSource, sample_of

NEXT = [(3, 0), (3, 1)]


def read(loader, samples):
    return [sample_of(loader.sample(sample)) for sample in samples]


def prefetched(max_ahead=64, broken=()):
    source = ToldSource()
    source.broken = set(broken)
    loader = Prefetcher(source, max_ahead, AtOnce())
    loader.prefetch(NEXT)
    return source, loader


def test_a_correctly_predicted_sample_is_prefetched_and_read_once():
    source, loader = prefetched()
    assert source.reads == NEXT
    assert read(loader, NEXT) == source.reads == NEXT


def test_a_closed_round_is_read_again_and_the_prefetch_for_the_next_is_kept():
    source, loader = prefetched()
    assert read(loader, [(0, 0)]) == [(0, 0)]
    loader.prefetch(NEXT)
    assert read(loader, NEXT) == NEXT and source.reads == [*NEXT, (0, 0)]


def test_a_wrong_prefetch_is_discarded():
    source, loader = prefetched()
    loader.prefetch([(0, 2)])
    assert read(loader, NEXT) == NEXT and source.reads == [*NEXT, (0, 2), *NEXT]


def test_a_failed_prefetch_is_read_again():
    source, loader = prefetched(broken=NEXT[:1])
    source.broken.clear()
    assert read(loader, NEXT) == NEXT


def test_an_unreadable_sample_raises_each_time_it_is_requested():
    _, loader = prefetched(broken=NEXT[1:])
    for _ in range(2):
        with pytest.raises(OSError, match="3/1"):
            read(loader, NEXT)


@pytest.mark.parametrize("most", [0, 1])
def test_prefetching_is_bounded(most):
    assert prefetched(most)[0].reads == NEXT[:most]


class GatedSource(ToldSource):
    """Holds each read until the gate opens."""

    def __init__(self):
        super().__init__()
        self.gate = threading.Event()

    def tokens(self, stream, index):
        self.gate.wait()
        return super().tokens(stream, index)


def test_threaded_prefetch_waits_for_running_reads_and_cancels_queued_ones():
    source = GatedSource()
    with ThreadPoolExecutor(max_workers=1) as executor:
        loader = Prefetcher(source, 64, executor)
        loader.prefetch(NEXT)  # (3, 0) runs, (3, 1) waits for the only worker
        threading.Timer(0.05, source.gate.set).start()
        assert read(loader, NEXT) == NEXT
    assert sorted(source.reads) == NEXT


def test_a_queued_prefetch_is_cancelled_when_it_proves_wrong():
    source = GatedSource()
    with ThreadPoolExecutor(max_workers=1) as executor:
        loader = Prefetcher(source, 64, executor)
        blocker = executor.submit(source.gate.wait)
        loader.prefetch(NEXT)
        loader.prefetch([])
        source.gate.set()
        blocker.result()
    assert source.reads == []
