"""Tests how a constant batch is split: a step trains the same samples with any replicas, and a retry keeps
the survivors' samples."""

from itertools import product
from random import Random

import pytest

from ftruntime.protocol.batch import deal, microbatch_counts, sample_count
from ftruntime.protocol.config import JobConfig, check
from ftruntime.protocol.errors import ConfigError
from ftruntime.protocol.ledger import advance

FOUR = JobConfig(replicas=4, streams=4, samples_per_step=8, microbatch=2, batch="constant")


def samples(dealt):
    return sorted((r.stream, r.start + i) for own in dealt.values() for r in own for i in range(r.count))


def counts(dealt):
    return {replica: sample_count(ranges) for replica, ranges in dealt.items()}


def test_a_constant_batch_equals_an_elastic_one_when_all_replicas_train():
    assert deal(FOUR, (8,) * 4, range(4)) == deal(JobConfig(replicas=4, streams=4), (8,) * 4, range(4))


def test_microbatches_that_do_not_divide_are_shared_unevenly():
    assert counts(deal(FOUR, (0,) * 4, [0, 1, 3])) == {0: 12, 1: 10, 3: 10}


def test_a_replica_that_joins_a_retry_trains_only_if_something_is_left():
    first = deal(FOUR, (0,) * 4, [0, 1, 3])
    assert deal(FOUR, (0,) * 4, range(4), first) == first
    assert counts(deal(FOUR, (0,) * 4, [0, 1, 2], first)) == {0: 14, 1: 14, 2: 4}


def test_any_sequence_of_attempts_trains_the_samples_of_an_undisturbed_step():
    draw = Random(1)
    for _ in range(200):
        replicas, size = draw.randint(1, 7), draw.randint(1, 3)
        share = size * draw.randint(1, 6)
        config = JobConfig(replicas=replicas, samples_per_step=share, microbatch=size, batch="constant")
        ledger = tuple(draw.randrange(1000) for _ in range(config.stream_count))
        whole, last = deal(config, ledger, range(replicas)), {}
        for _ in range(4):
            present = draw.sample(range(replicas), draw.randint(1, replicas))
            dealt = deal(config, ledger, present, last, {present[0]: draw.choice((1.0, 1.3, 50.0))})
            assert samples(dealt) == samples(whole)
            assert advance(ledger, dealt) == advance(ledger, whole)
            assert all(dealt[r][: len(last[r])] == last[r] for r in present if r in last)
            assert all(r.count > 0 and r.count % size == 0 for own in dealt.values() for r in own)
            assert len(dealt) >= min(len(present), len(last) or replicas), "min_replicas still holds"
            last = dealt


@pytest.mark.parametrize("cost", [(1.0, 1.0, 1.2), (1.0, 3.0, 1.5), (1.0, 1.0, 40.0)])
def test_the_split_of_a_constant_batch_minimizes_the_step_time(cost):
    def seconds(split):
        return max(count * each for count, each in zip(split, cost, strict=True))

    best = min(seconds(split) for split in product(range(1, 15), repeat=3) if sum(split) == 16)
    assert seconds(microbatch_counts(FOUR, range(3), {}, dict(enumerate(cost))).values()) == best


def test_a_microbatch_that_does_not_divide_a_share_is_refused():
    with pytest.raises(ConfigError, match="microbatch is 3: make it a divisor of samples_per_step 8"):
        check(JobConfig(batch="constant", microbatch=3))
