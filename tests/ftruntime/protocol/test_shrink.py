"""A shrunk replica gets the samples that it can train in time, and grows without failing a round."""

import math
import random

import pytest

from ftruntime.protocol.batch import deal, sample_count
from ftruntime.protocol.leaving import GROWS
from ftruntime.protocol.ledger import advance
from ftruntime.protocol.planner import make_plan
from ftruntime.protocol.shrink import ShrunkLayout, owned_positions
from ftruntime.protocol.stragglers import Stragglers
from ftruntime.protocol.timing import Pace, Timing

from .builders import base, catch_up_plan, committed, head_of, job, life, lives, said, train_plan, word
from .chair import CONFIG, HEAD, ROUND, chair

STEP = 6
THREE_OF_FOUR = ShrunkLayout((2,), 0.75)


def planned(layouts, growing=(), more_records=(), **settings):
    config = job(**{"samples_per_step": 16, "microbatch": 2, "min_replicas": 1, **settings})
    head = head_of(config, train_plan(config, STEP - 1, lives(0, 1, 2)))
    records = [
        word(config, life(r), STEP, STEP + 1, layout=layouts.get(r), growing=r in growing) for r in range(3)
    ]
    return make_plan(config, head, base(config, STEP), lives(0, 1, 2), said(*records, *more_records))


def shares(plan):
    return [sample_count(ranges) for ranges in plan.ranges]


@pytest.mark.parametrize(
    ("missing", "owned"),
    [
        ((), {0: (0,), 1: (1,), 2: (2,), 3: (3,)}),
        ((0,), {1: (1,), 2: (2,), 3: (3, 0)}),
        ((1, 3), {0: (0, 3), 2: (2, 1)}),
        ((0, 2, 3), {1: (1, 0, 2, 3)}),
    ],
)
def test_every_position_has_one_owner(missing, owned):
    assert owned_positions(4, missing) == owned


def test_divisor_and_learning_rate_follow_the_smaller_share():
    plan = planned({1: THREE_OF_FOUR}, lr_scaling="sqrt")
    assert shares(plan) == [16, 12, 16]
    assert (plan.divisor, plan.lr_factor) == (44, math.sqrt(44 / 48))
    assert plan.durations == planned({}).durations


def test_a_constant_batch_moves_microbatches_to_the_others():
    plan = planned({1: THREE_OF_FOUR}, batch="constant")
    assert (shares(plan), plan.divisor, plan.lr_factor) == ([18, 12, 18], 48, 1.0)


def test_a_shrunk_replicas_share_is_a_whole_number_of_its_microbatches():
    assert shares(planned({1: ShrunkLayout((2,), 0.75, microbatch=5)})) == [16, 10, 16]


def test_timeouts_grow_when_even_one_microbatch_takes_too_long():
    plan = planned({1: ShrunkLayout((2, 3), 0.5, microbatch=16)})
    assert shares(plan) == [16, 16, 16]
    assert plan.durations.close_after == 2 * planned({}).durations.close_after


def test_the_shrunk_layout_of_another_incarnation_is_ignored():
    earlier = word(job(), life(1, 0), STEP, STEP + 1, layout=THREE_OF_FOUR)
    assert shares(planned({}, more_records=[earlier])) == [16, 16, 16]


@pytest.mark.parametrize("seed", range(20))
def test_the_streams_of_shrunk_replicas_lag_no_more_than_others_may(seed):
    draw = random.Random(seed)
    config = job(
        4, samples_per_step=8, streams=draw.choice([4, 5, 12]), max_stream_lag=draw.choice([1, 8, 30])
    )
    ledger = (0,) * config.stream_count
    for _ in range(10):
        present = sorted(draw.sample(range(4), draw.randint(1, 4)))
        layouts = {r: ShrunkLayout((0,), draw.randint(1, 8) / 8) for r in present if draw.random() < 0.6}
        for _ in range(draw.choice([1, 60])):
            ledger = advance(ledger, deal(config, ledger, present, layouts=layouts))
            assert max(ledger) - min(ledger) <= config.max_stream_lag + config.samples_per_step


@pytest.mark.parametrize(("seconds", "slowdowns"), [(16.0, {}), (32.0, {1: 2.0})])
def test_a_shrunk_replica_is_a_straggler_only_if_slower_than_its_layout_explains(seconds, slowdowns):
    config = job(samples_per_step=16, stragglers="ease")

    def record(replica, samples, seconds, **more):
        pace = Pace(0, Timing(0, samples, seconds, 0, seconds, seconds))
        return word(config, life(replica), STEP, STEP + 1, pace=pace, **more)

    records = [record(0, 16, 16.0), record(1, 12, seconds, layout=THREE_OF_FOUR), record(2, 16, 16.0)]
    assert Stragglers(config, STEP, records).slowdowns == slowdowns


@pytest.mark.parametrize(("min_replicas", "staying"), [(1, (2,)), (2, (1, 2)), (3, (0, 1, 2))])
def test_replicas_that_all_want_to_grow_take_turns(min_replicas, staying):
    plan = planned(dict.fromkeys(range(3), THREE_OF_FOUR), growing=range(3), min_replicas=min_replicas)
    assert (plan.contributors, plan.catchers) == (lives(*staying), ())


def growing_leader():
    c = chair()
    c.leader.layout = THREE_OF_FOUR
    c._happens(c.leader.grow)
    return c


def test_a_growing_replica_finishes_its_round_before_it_restarts():
    c = growing_leader()
    (record,) = c.puts()
    assert (record.growing, record.layout, c.exits()) == (True, THREE_OF_FOUR, [])
    c.yes(ROUND)
    c.see(committed(CONFIG, HEAD, train_plan(CONFIG, HEAD.plan.base.step + 1, lives(1, 2))))
    assert not c.exits()
    c.done()
    assert [(e.reason, e.restart) for e in c.exits()] == [(GROWS, True)]


@pytest.mark.parametrize("plan", [None, catch_up_plan(CONFIG, HEAD.plan.base.step + 1)])
def test_a_growing_replica_stays_while_it_is_needed_to_train_or_to_hold_the_state(plan):
    c = growing_leader()
    c.yes(ROUND)
    c.see(committed(CONFIG, HEAD, plan))
    c.done()
    assert not c.exits()


def test_a_replica_with_all_ranks_ignores_an_order_to_grow():
    c = chair()
    c._happens(c.leader.grow)
    assert not c.puts() and not c.exits()
