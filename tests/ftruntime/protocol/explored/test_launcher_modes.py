"""The searches run leaders that rely on a launcher, as most jobs have, and leaders that have none."""

import pytest

from faultinject.fuzz import draw_case
from faultinject.vocabulary import (
    CorruptGradient,
    CorruptOptimizer,
    CorruptParameter,
    GpuBroken,
    LoaderStuck,
    MessageLoss,
)
from ftruntime.protocol.leader import Leader
from tests.emulator.virtual.whole_job import run
from tests.tools.explore import Bounds, explore, walk

SMALL = {"ranks_per_replica": 1, "bucket_mib": 1, "restart_seconds": 20.0}


def exits(ran):
    return [(replica, reason) for _, _, replica, _, reason, _ in ran.of("exit")]


def test_the_fuzzer_draws_both_modes_and_mostly_launched_jobs():
    rules = [draw_case(0, number).job["restart_rules"] for number in range(40)]
    assert rules.count(2) > rules.count(0) > 0


@pytest.mark.parametrize("search", [explore, lambda bounds: walk(bounds, 2, 0)], ids=["all", "walks"])
@pytest.mark.parametrize("is_launched", [True, False])
def test_the_explorer_finds_a_bug_of_one_mode_and_names_the_mode(monkeypatch, search, is_launched):
    sound = Leader._complete

    def complete(leader, *arguments):
        assert leader._is_watched != is_launched, "planted"
        sound(leader, *arguments)

    monkeypatch.setattr(Leader, "_complete", complete)
    found = search(Bounds(crashes=0, lost_answers=0, timers=0)).violation.invariant
    assert "planted" in found and ("without a launcher" in found) != is_launched


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({}, "no rank has advanced for 60 s"),
        ({"restart_rules": 0}, "still computes"),
    ],
)
def test_the_launcher_ends_a_replica_with_a_stuck_loader_or_else_its_leader_does(settings, reason):
    ran = run([LoaderStuck(rank=(1, 0), at=70.0, duration=900.0)], **SMALL, **settings, catch_up="zeros")
    ((replica, found),) = exits(ran)
    assert replica == 1 and reason in found and not ran.result.failures


def test_the_only_holder_of_the_state_outlasts_a_stuck_loader():
    ran = run([LoaderStuck(rank=(0, 0), at=70.0, duration=200.0)], **SMALL, replicas=1)
    assert not exits(ran) and ran.emulation.step_reached == 12


def test_emulated_leaders_time_their_steps_and_so_drop_the_patience_of_the_first():
    leader = run(**SMALL, steps=4, step_seconds=30.0).emulation.processes[0, 0].rank.leader
    assert leader.session.client.members.step_s == pytest.approx(30, abs=1)


def test_a_leader_without_a_launcher_awaits_an_admission_test_of_many_steps_work():
    """Replica 0 is slower than replica 2, and must repeat a step in which that one stands in for all."""
    faults = [GpuBroken(at=8.1, rank=(1, 2), duration=116.6), GpuBroken(at=85.2, rank=(0, 1), duration=1e3)]
    job = {"ranks_per_replica": 4, "min_replicas": 1, "on_gpu_loss": "shrink", "spare_hosts": 0, "seed": 612}
    job |= {"batch": "constant", "samples_per_step": 8, "catch_up": "zeros", "overrides": {"prove": True}}
    ran = run(faults, **job, steps=6, bucket_mib=1, step_seconds=40.0, restart_seconds=40.0, restart_rules=0)
    assert not ran.result.failures, exits(ran)


@pytest.mark.parametrize("kind", [CorruptParameter, CorruptOptimizer, CorruptGradient])
def test_two_corrupt_replicas_do_not_outvote_the_healthy_one(kind):
    lasting = {"probability": 1.0} if kind is CorruptGradient else {}
    faults = [kind(rank=(replica, 0), at=30.0, **lasting) for replica in (1, 2)]
    assert 0 not in dict(exits(run(faults, **SMALL, steps=5, recompute_every=1)))


def test_a_replica_with_a_lossy_link_is_left_out_although_the_peers_that_it_accuses_still_compute():
    fault = MessageLoss(at=92.8, rack=(0, 0), duration=58.5, share=0.9)
    job = {"replicas": 4, "min_replicas": 3, "step_seconds": 20.0, "jitter": 0.0, "buckets": 3, "steps": 5}
    job |= {"chunk_mib": 1, "catch_up": "zeros", "overrides": {"prove": True, "ftar": {"sums": "ftar"}}}
    assert not run([fault], **SMALL, **job).result.failures
