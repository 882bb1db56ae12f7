"""The shares of a stream that splits itself wait for each other, also after seeks from bookmarks."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

from ftruntime.train.feeds import _share_ends
from ftruntime.train.feeds.bookmarks import Bookmarks
from ftruntime.train.feeds.shard_reader import IDLE, ShardReader
from ftruntime.train.model.replica_collectives import Held


class Share:
    """Counts its passes itself, unless it is told its epoch."""

    def __init__(self, lengths, has_state):
        self.lengths, self.epoch, self.first = lengths, -1, 0
        if has_state:
            self.state_dict = lambda: (self.epoch, self.given)

    def load_state_dict(self, state):
        self.epoch, self.first = state[0] - 1, state[1]

    def __iter__(self):
        self.epoch, first, self.first = self.epoch + 1, self.first, 0
        for self.given in range(first + 1, self.lengths[self.epoch % len(self.lengths)] + 1):  # noqa: B020
            yield self.epoch, self.given - 1


class ToldShare(Share):
    def set_epoch(self, epoch):
        self.epoch = epoch - 1


class Ranks:
    """Runs each rank on a thread. Only one runs at a time, since loaders use the global generators."""

    def __init__(self, ranks):
        self.barrier, self.given, self.turn = threading.Barrier(ranks, timeout=20), [], threading.Lock()

    def gathered(self, own):
        self.given.append(own)
        self.turn.release()
        self.barrier.wait()
        every = list(self.given)
        if self.barrier.wait() == 0:
            self.given.clear()
        self.barrier.wait()
        self.turn.acquire()
        return every


@pytest.mark.parametrize("seed", range(24))
def test_each_epoch_lasts_as_long_as_its_longest_share(seed, tmp_path, monkeypatch):
    monkeypatch.setattr("ftruntime.checkpoints.stalled_disk.MOMENT_S", 60)
    draw, ranks = random.Random(seed), Ranks(3)
    monkeypatch.setattr(_share_ends, "largest", lambda own: max(ranks.gathered(own)))
    monkeypatch.setattr(_share_ends, "distinct", lambda own: [Held(one, 0, 1) for one in ranks.gathered(own)])
    lengths = [[draw.randint(1, 9) for _ in range(2)] for _ in range(3)]
    kind, every = draw.choice([Share, ToldShare]), draw.choice([2, 5, 11])
    lives = [range(50), *(range(at, at + 9) for at in draw.choices(range(70), k=3))]
    places = [(e, at) for e in range(90) for at in range(max(one[e % 2] for one in lengths))]

    def read(rank):
        with ranks.turn:
            for numbers in lives:
                ends, marks = _share_ends.ShareEnds(), Bookmarks(tmp_path / str(rank), every)
                make = lambda: kind(lengths[rank], seed % 2)  # noqa: E731
                reader = ShardReader("a share", make, marks, 4, starts=ends.starts)
                for number in numbers:
                    for _ in count():
                        found = reader.get(number)
                        if not ends.must_read_again(reader):
                            break
                    epoch, offset = places[number]
                    assert found == ((epoch, offset) if offset < lengths[rank][epoch % 2] else IDLE, epoch)

    with ThreadPoolExecutor(3) as pool:
        errors = [future.exception() for future in [pool.submit(read, rank) for rank in range(3)]]
    assert errors == [None] * 3
