"""A loop may change its dataset between epochs, and a resumed job the weights and parts of its mixture."""

import random
from collections import Counter

import pytest
from torch.utils.data import DataLoader, Subset

from ftruntime.protocol.config import Origin
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ledger import SampleRange
from ftruntime.protocol.skips import ahead
from ftruntime.train.feeds import Mixture
from ftruntime.train.feeds.mixture import continue_mixture
from tests.ftruntime.train.feeds.fed import FedJob


class Pictures:
    mosaic = True

    def __len__(self):
        return 8

    def __getitem__(self, index):
        return self.mosaic


class Epochs(Pictures):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __getitem__(self, index):
        return self.epoch


@pytest.mark.parametrize("workers", [{}, {"num_workers": 1}, {"num_workers": 1, "persistent_workers": True}])
def test_a_dataset_is_told_its_epoch_also_after_a_restart(workers):
    job = FedJob(lambda: DataLoader(Epochs(), 4, **workers), 1).run(5)
    job.close()
    job.restart(0)
    job.run(3).close()
    assert job.values() == [epoch for epoch in range(4) for _ in range(8)]


@pytest.mark.parametrize(("persistent", "augmented"), [(False, 8), (True, 16)])
def test_workers_see_a_change_from_the_next_epoch_on_unless_persistent(persistent, augmented):
    pictures = Pictures()
    job = FedJob(lambda: DataLoader(pictures, 4, num_workers=1, persistent_workers=persistent), 1).run(1)
    pictures.mosaic = False  # not on the class, which workers import anew from Python 3.14 on
    job.run(3).close()
    assert job.values() == [True] * augmented + [False] * (16 - augmented)


@pytest.mark.parametrize("workers", [0, 1])
def test_a_change_at_the_top_of_an_epochs_first_step_reaches_that_step(workers):
    pictures = Pictures()
    job = FedJob(lambda: DataLoader(Subset(pictures, range(8)), 4, num_workers=workers), 1).run(2)
    (feed,) = job.feeds[0]
    batches = feed.batches(job.plan().ranges[0], job.plan())
    pictures.mosaic = False
    feed.refresh()
    job.close()
    assert batches[0].epoch == 1 and not batches[0].content.any()


def mixed(weights, after=None, shuffle=False, first=0):
    parts = [list(range(1000 * part, 1000 * part + 300)) for part in range(first, first + len(weights))]
    stored = after and {
        "state": after.feeds[0][0].state.state_dict(),
        "config": {"origin": Origin(after.steps, after.ledger, ahead(after.ledger, after.skips))},
    }
    return FedJob(lambda: DataLoader(Mixture(parts, weights), 2, shuffle), **stored or {})


@pytest.mark.parametrize("shuffle", [False, True])
def test_each_part_of_a_mixture_continues_where_it_was(shuffle, capfd):
    job, trained, digests = None, [], set()
    for weights in ([0.5, 0.5], [0.8, 0.2], [0.8, 0.2], [1, 0, 2]):
        job = mixed(weights, job, shuffle).run(12, random.Random(1))
        job.step([0])  # the streams are uneven at the change
        trained += job.values()
        digests.add(job.config.initial_digest)
    job = mixed([1, 0, 3], job, shuffle).run(10)
    while min(job.ledger) != max(job.ledger):
        job.step([job.ledger.index(min(job.ledger)) % 2])
    assert Counter(row // 1000 for row in job.run(5).values()[-40:]) == {0: 10, 2: 30}
    trained += job.values()
    unchanged = mixed([1, 1, 1], shuffle=shuffle).run(112).values()
    for part in range(3):
        rows = sorted(row for row in trained if row // 1000 == part)
        assert rows == sorted([row for row in unchanged if row // 1000 == part][: len(rows)])
    assert len(digests) == 1 and not capfd.readouterr().err


@pytest.mark.parametrize("shuffle", [False, True])
@pytest.mark.parametrize("changes", [[[4, 1]], [[1, 0], [1, 3]], [[1, 1, 2], [1, 1, 2], [3, 1, 1]]])
def test_skipped_samples_stay_skipped_under_new_weights_and_no_others_do(changes, shuffle):
    job = mixed([1, 1], shuffle=shuffle).run(8)
    skips = tuple(SampleRange(stream, 8, 4 + stream % 2 * 4) for stream in range(3, 9))
    skipped = {row for batch in job.feeds[0][0].reread(skips) for row in batch.content.tolist()}
    job.skips, trained = skips, job.values()
    for weights in changes:
        job = mixed(weights, job, shuffle)
        job.skips = skips
        job.restart(1)
        trained += job.run(5).values()
        share = sum(row < 1000 for row in job.values()) / len(job.values())
        if weights is changes[0]:  # later, streams that lag keep the old weights for a while
            assert share == pytest.approx(weights[0] / sum(weights), abs=0.15), "the weights apply at once"
    trained = trained[: -len(job.values())] + job.run(30).values()
    assert len(skipped) == 36 and not skipped & set(trained) and len(set(trained)) == len(trained)
    assert set(mixed([1, 1], shuffle=shuffle).run(16).values()) <= set(trained)


def test_the_state_of_a_mixture_with_skips_has_a_format_number():
    def continued(weights, saved):
        return continue_mixture(Mixture([range(9)] * 2, weights), saved, [1, 2], 2, (), [(3, 5)])

    saved = continued([1, 2], continued([1, 1], {}))
    assert saved["mixture format"] == 2 and continued([1, 2], saved) == saved
    with pytest.raises(ConfigError, match="format 3 is newer"):
        continued([1, 2], saved | {"mixture format": 3})


def test_a_mixture_of_other_parts_is_other_data():
    job = mixed([1, 1]).run(2)
    others = mixed([1, 1], job, first=1), mixed([1], job), mixed([1, 1], job, shuffle=True)
    assert job.config.initial_digest not in [other.config.initial_digest for other in others]
