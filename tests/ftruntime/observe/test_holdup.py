"""Which rank is named when a replica hangs, given what the flight recorders of its ranks hold."""

import random

import msgspec
import pytest

from ftruntime.observe.activity import CHECKPOINT_GROUP, Entry, with_collectives
from ftruntime.observe.holdup import Activity, Survey, groups_of_suspects, holdup, merge, survey_of
from ftruntime.observe.slow_ranks import WorkloadMeter, busiest, slow_ranks
from ftruntime.protocol.tree import children

WORLD = ("0", "default_pg")


def entry(group, number, operation="all_reduce", done=False, at=0):
    is_p2p = operation in ("send", "recv")
    return Entry(group, number, f"nccl:{operation}", "completed" if done else "scheduled", done, is_p2p, at)


def rank(position, *entries, place="item (train.py:9)", host=None):
    """A GPU's host runs ahead, so by default all ranks stand at the same innocent line."""
    doing = f"it is in {place}" if place else ""
    return with_collectives(Activity(position, host or f"host-{position}", doing, place), entries)


def gathered(ranks, asked=(), position=0):
    """Merge along the tree, through the wire's encoding. Returns the survey and the largest message."""
    below = [gathered(ranks, asked, child) for child in children(position, len(ranks), 16)]
    survey = merge([survey_of(ranks[position], True), *(survey for survey, _ in below)], asked)
    message = msgspec.msgpack.encode(survey)
    return msgspec.msgpack.decode(message, type=Survey), max([len(message), *(size for _, size in below)])


def culprits(*ranks):
    first, _ = gathered(ranks)
    return holdup(gathered(ranks, groups_of_suspects(first))[0], len(ranks)).culprits


def tp(position, size=2):
    return (f"tp{position // size}", "mesh_tp")


def dp(position, size=2):
    return (f"dp{position % size}", "mesh_dp")


def test_the_rank_that_has_not_reached_a_collective_is_named_and_not_those_that_wait_for_it_in_turn():
    assert culprits(
        rank(0, entry(dp(0), 4, done=True), entry(tp(0), 8, at=1)),
        rank(1, entry(dp(1), 4, done=True), entry(tp(1), 7, done=True)),
        rank(2, entry(tp(2), 8, done=True), entry(dp(2), 5, at=1)),
        rank(3, entry(tp(3), 8, done=True), entry(dp(3), 5, at=1)),
    ) == (1,)


def test_a_stage_that_waits_for_a_message_is_not_named_though_its_peer_waits_for_it():
    pipe = ("9", "mesh_pp")
    assert culprits(
        rank(0, entry(tp(0), 3, done=True)),
        rank(1, entry(tp(1), 4)),
        rank(2, entry(tp(2), 5, done=True), entry(pipe, 1, "recv", at=1)),
        rank(3, entry(tp(3), 6)),
    ) == (0,)


def batch(number, done):
    """What torch 2.14 records for one ``batch_isend_irecv`` after the group's collective ``number``."""
    parts = [
        entry(WORLD, number, "send"),
        entry(WORLD, number, "recv"),
        entry(WORLD, number, "coalesced", done),
    ]
    return [entry(WORLD, number, done=True), *(msgspec.structs.replace(one, p2p_seq_id=1) for one in parts)]


def test_the_parts_of_a_finished_batch_are_no_wait():
    waiting = [*batch(3, True), entry(WORLD, 4, at=1)]
    assert culprits(rank(0, *waiting), rank(1, *waiting), rank(2, *batch(3, True))) == (2,)
    assert not rank(0, entry(WORLD, 4, "broadcast"), entry(WORLD, 4, "coalesced", done=True)).waits


def test_an_unfinished_batch_of_messages_is_a_wait_but_no_collective():
    found = rank(0, *batch(3, False))
    assert found.waits and found.collective is None and list(found.finished.values()) == [3]


def test_gloo_and_nccl_count_separately_in_one_group():
    earlier = [Entry(WORLD, 1, "gloo:all_gather", "scheduled", True, False, 0), entry(WORLD, 90, done=True)]
    waiting = [*earlier, Entry(WORLD, 2, "gloo:all_gather", "scheduled", False, False, 1)]
    assert culprits(rank(0, *waiting), rank(1, *waiting), rank(2, *earlier)) == (2,)


def test_a_rank_whose_driver_blocks_is_named_only_if_nobody_else_can_be_the_cause():
    one, two = (Activity(position, f"host-{position}", waits=True, blocked=True) for position in (1, 2))
    waiting = rank(0, entry(WORLD, 4))
    assert culprits(waiting, one) == (1,)
    assert culprits(waiting, one, rank(2, entry(WORLD, 3, done=True))) == (2,)
    assert culprits(waiting, one, two) == ()


def test_a_rank_that_hangs_is_named_though_its_save_waits_for_the_rank_that_it_blocks():
    blocked = Activity(0, "host-0", "it is in forward", waits=True, blocked=True)
    assert culprits(blocked, rank(1, entry(("1", CHECKPOINT_GROUP), 4))) == (1,)


def test_a_stuck_device_is_named_though_its_host_has_run_ahead():
    healthy = [entry(WORLD, 7, done=True), entry(WORLD, 8, at=1)]
    stuck = [entry(WORLD, number, at=number) for number in (5, 6, 7)]
    assert culprits(rank(0, *healthy), rank(1, *stuck), rank(2, *healthy)) == (1,)


def test_a_rank_behind_the_root_of_a_broadcast_is_not_taken_for_stuck():
    root = [entry(WORLD, 7, "broadcast", done=True), entry(WORLD, 8, at=1)]
    assert culprits(rank(0, *root), rank(1, entry(WORLD, 5, "broadcast"))) == ()


@pytest.mark.parametrize(("ranks", "named"), [(2, ()), (3, (1,))])
def test_a_rank_that_calls_another_operation_is_named_only_against_a_majority(ranks, named):
    operations = ["all_gather" if position == 1 else "all_reduce" for position in range(ranks)]
    assert culprits(*(rank(p, entry(WORLD, 3, one)) for p, one in enumerate(operations))) == named


@pytest.mark.parametrize(("finished_by_others", "named"), [(4, (0,)), (5, ())])
def test_a_lone_waiter_is_named_only_if_no_group_of_its_kind_has_been_there(finished_by_others, named):
    assert (
        culprits(
            rank(0, entry(tp(0), 5)),
            rank(1, entry(tp(1), 4, done=True), entry(WORLD, 2, at=1)),
            *(rank(p, entry(tp(p), finished_by_others, done=True), entry(WORLD, 2, at=1)) for p in (2, 3)),
        )
        == named
    )


def test_a_rank_that_is_left_in_a_collective_which_all_others_have_finished_is_named():
    """gloo ends so when a rank skips an all-reduce, and its next one is larger."""
    others = [entry(WORLD, 5, done=True), entry(WORLD, 6, at=1)]
    assert culprits(rank(0, *others), rank(1, entry(WORLD, 5)), rank(2, *others)) == (1,)


def test_nobody_is_named_if_all_wait_in_one_collective_or_all_are_busy_or_two_hosts_are():
    assert culprits(*(rank(p, entry(WORLD, 3)) for p in range(4))) == ()
    assert culprits(*(rank(p, host="one") for p in range(4))) == ()
    assert culprits(rank(0), rank(1), rank(2, place="")) == ()


def test_without_counts_the_only_busy_host_is_named():
    assert culprits(rank(0, place=""), rank(1, host="b"), rank(2, host="b")) == (1, 2)
    assert culprits(rank(0)) == (0,)


def test_silence_decides_at_once_and_nothing_else_does_before_all_ranks_are_examined():
    busy = survey_of(rank(0), True)
    assert holdup(merge([busy, Survey(unseen=1)]), 2) is None
    found = holdup(merge([busy, Survey(unseen=1), Survey(silent=(Activity(2, "c", "it is silent"),))]), 3)
    assert (found.culprits, found.line) == ((2,), "waits for rank 2: it is silent, on host c")


def test_among_8192_ranks_the_culprit_is_named_with_messages_no_larger_than_among_1024():
    def replica(size, culprit):
        """Its data-parallel peers wait for it, and the rest of each tensor-parallel group for those."""
        for p in range(size):
            if p == culprit:
                yield rank(p, entry(tp(p, 8), 7, done=True), entry(dp(p, 8), 4, done=True))
            elif p % 8 == culprit % 8:
                yield rank(p, entry(tp(p, 8), 7, done=True), entry(dp(p, 8), 5, at=1))
            else:
                yield rank(p, entry(dp(p, 8), 5, done=True), entry(tp(p, 8), 8, at=2))

    large = list(replica(8192, 7001))
    assert culprits(*large) == (7001,)
    assert gathered(large)[1] < 1.1 * gathered(list(replica(1024, 701)))[1] < 16_000


@pytest.mark.parametrize(
    ("shares", "step_s", "expected"),
    [
        ([0.6] * 512, 4.0, []),
        ([0.2] * 504 + [0.95] * 8, 4.0, list(range(504, 512))),  # a whole host
        ([0.2, 0.95], 0.25, []),  # it costs less than half a second
    ],
)
def test_slow_ranks_are_those_that_work_while_all_others_wait(shares, step_s, expected):
    draw = random.Random(0).random
    meters = [WorkloadMeter(position, "host") for position in range(len(shares))]
    for meter, share in zip(meters, shares, strict=True):
        for now in (sample / 4 for sample in range(80)):
            meter.add("work" if draw() < share else "", int(now / step_s), now)
    assert [one.position for one in slow_ranks(busiest(meter.workload for meter in meters), 0.5)] == expected
