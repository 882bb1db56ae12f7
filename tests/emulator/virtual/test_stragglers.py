"""Tests how whole jobs identify slow ranks and links, and how plans react to them."""

import pytest

from faultinject.vocabulary import Slow

from .whole_job import run


def slowed(factor, duration=1e4, part="compute", **changes):
    fault = Slow(rank=(1, 1), at=300.0, factor=factor, duration=duration, part=part)
    ran = run([fault], **{"steps": 32, "stragglers": "ease", "fold": True, **changes})
    assert ran.result.failures == []
    return ran


def named(ran, what="slow"):
    return [text for _, _, kind, _, text in ran.notes if kind == what]


def shares(plan):
    return [sum(count for *_, count in ranges) for ranges in plan["ranges"]]


def failed_rounds(ran):
    return sum(e[7]["outcome"] == "closed" for e in ran.of("head") if e[7] and e[7]["round"] > 1)


def test_a_slow_rank_is_named_and_gets_fewer_microbatches_until_it_recovers():
    ran = slowed(1.5, duration=400.0, batch="constant", steps=45)
    assert named(ran) == ["straggler: rank 1 of replica 1 computes 1.50 times as long as the median replica"]
    assert [9, 6, 9] in map(shares, ran.plans) and shares(ran.plans[-1]) == [8, 8, 8]
    assert named(ran, "keeps-pace") and not failed_rounds(ran)


def test_a_straggler_that_misses_the_timeouts_fails_two_rounds_and_is_then_waited_for():
    ran = slowed(4.0, stragglers="name")
    assert failed_rounds(ran) == 2 and "rank 1 of replica 1" in named(ran)[-1]
    assert all(shares(plan) == [8, 8, 8] for plan in ran.plans[-5:])


@pytest.mark.slow
def test_a_straggler_that_slows_the_job_is_excluded_until_a_trial_shows_it_recovered():
    ran = slowed(2.0, duration=1000.0, steps=75)
    sizes = "".join(str(len(plan["contributors"])) for plan in ran.plans[1:])
    assert [len(run) for run in sizes.split("2") if run][1:3] == [1, 1], "a trial is one step"
    assert sizes.endswith("333") and not ran.of("exit") and not failed_rounds(ran)


def test_a_straggler_that_slows_the_job_can_exit_for_a_spare():
    ran = slowed(2.0, stragglers="replace", restart_seconds=40.0)
    (exit,) = ran.of("exit")
    assert exit[2] == 1 and "straggler: rank 1 of replica 1" in exit[4] and not failed_rounds(ran)
    assert [1, 2] in ran.plans[-1]["contributors"]


def test_min_replicas_keep_training_however_slow_they_are():
    assert all(len(plan["contributors"]) == 3 for plan in slowed(2.0, min_replicas=3).plans[1:])


def test_no_straggler_is_named_when_all_replicas_slow_down():
    faults = [Slow(replica=r, at=300.0, factor=1.5, duration=300.0) for r in range(3)]
    assert not named(run(faults, steps=40, stragglers="ease", jitter=0.05, fold=True))


@pytest.mark.slow
def test_both_ends_of_a_slow_link_are_named():
    ran = slowed(20000.0, part="link", replicas=5, bucket_mib=8)
    assert [text.split(" takes")[0] for text in named(ran)] == [
        "straggler: the link from rank 1 of replica 1 to rank 1 of replica 2"
    ]


@pytest.mark.slow
def test_lanes_running_ahead_do_not_change_straggler_decisions():
    job = {"batch": "constant", "ranks_per_replica": 7, "fan_out": 2, "fold": False, "steps": 26}
    assert slowed(3.0, **job).trace_hash == slowed(3.0, careful=True, **job).trace_hash
