"""Emulated replicas that lose GPUs: layouts, shares, growth, spares, and what the checker notices."""

import copy
from itertools import groupby

import pytest

from emulator.virtual.config.settings import RunSettings
from emulator.virtual.job.gpu_pool import WHOLE, GpuPool, break_even_gain
from faultinject import Schedule
from faultinject.checker import check
from faultinject.vocabulary import Crash, GpuBroken, GpuRepaired
from ftruntime.protocol.errors import ConfigError
from tests.event_logs import attribute

from .test_folding import both
from .whole_job import run, settings_of
from .workers.in_threads import run_in

JOB = {"ranks_per_replica": 4, "restart_seconds": 10.0, "steps": 14}
SHRINK = {**JOB, "on_gpu_loss": "shrink"}
BROKEN = GpuBroken(rank=(1, 2), at=30.0, duration=120.0)


def shares(ran, replica=1):
    """The samples of ``replica`` in each plan, without repeats."""
    found = [
        sum(
            n
            for (r, _), own in zip(p["contributors"], p["ranges"], strict=True)
            if r == replica
            for *_, n in own
        )
        for p in ran.plans
        if p["contributors"]
    ]
    assert ran.result.failures == []
    return [samples for samples, _ in groupby(found)]


def failed_rounds(ran, after):
    return [e[1] for e in ran.of("head") if e[1] > after and e[7] and e[7]["outcome"] == "closed"]


@pytest.fixture(scope="module")
def grown():
    return run([BROKEN], **SHRINK)


def test_a_replica_shrinks_and_grows_without_delaying_the_others(grown):
    assert shares(grown) == [8, 0, 6, 0, 8]
    assert failed_rounds(grown, after=31.0) == []
    stalls = attribute(grown.entries, 14)
    assert sum(stalls.lost.values()) == 0
    shrunk = [plan for plan in grown.plans if [1, 2] in plan["contributors"]]
    assert {(plan["divisor"], plan["lr_factor"]) for plan in shrunk} == {(22, (22 / 24) ** 0.5)}
    assert stalls.shrunk == pytest.approx(len(shrunk) * 2 / 24 * stalls.expected)
    assert stalls.effective == pytest.approx(grown.emulation.effective_training_time, abs=0.001)


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes, faults, wanted",
    [
        ({"domain_gpus": 2}, [], [8, 0, 4, 0, 8]),
        ({"batch": "constant"}, [], [8, 0, 6, 0, 8]),
        ({"spare_hosts": 1}, [], [8, 0, 8]),
        ({"grow_gain": 0.3}, [], [8, 0, 6]),
        ({"grow_gain": 0.3}, [Crash(rank=(1, 0), at=160.0)], [8, 0, 6, 0, 8]),
        ({"min_replicas": 3}, [], [8, 6]),
        ({}, [GpuBroken(rank=(1, 0), at=0.0, duration=999.0)], [6, 0, 4, 0, 6]),
        (
            {},
            [GpuBroken(rank=(1, 0), at=0.0, duration=999.0), GpuRepaired(replica=1, at=140.0)],
            [6, 0, 4, 0, 8],
        ),
    ],
)
def test_a_replicas_share_of_samples_follows_its_gpu_losses_and_repairs(changes, faults, wanted):
    assert shares(run([BROKEN, *faults], **SHRINK, **changes)) == wanted


def test_without_shrinking_the_replica_waits_for_the_repair():
    ran = run([BROKEN], **JOB)
    assert shares(ran) == [8, 0, 8] and ran.of("start")[-1][1] > 150.0
    assert "shrinking" not in ran.result.invariants


def test_replicas_that_all_want_to_grow_take_turns():
    faults = [GpuBroken(rank=(r, 1), at=0.0, duration=30.0) for r in range(3)]
    ran = run(faults, **SHRINK, min_replicas=2)
    assert [shares(ran, r) for r in range(3)] == [[6, 0, 8]] * 3
    assert failed_rounds(ran, after=30.0) == []


def test_the_two_rings_of_one_process_share_its_link():
    def exchange_s(faults):
        ran = run(faults, **{**SHRINK, "steps": 4}, bucket_mib=960, chunk_mib=40, slots=8)
        return attribute(ran.entries, 4).expected - 20.2

    assert 1.8 < exchange_s([GpuBroken(rank=(1, 2), at=0.0, duration=999.0)]) / exchange_s([]) <= 2.0


@pytest.mark.slow
def test_folding_and_workers_do_not_change_a_shrinking_run():
    job = {**SHRINK, "ranks_per_replica": 8, "fan_out": 2}
    both([BROKEN], **job)
    alone = run([BROKEN], **job).trace_hash
    assert run([BROKEN], careful=True, **job).trace_hash == alone
    assert run_in(settings_of(**job), lambda: Schedule(faults=(BROKEN,)), 2)[0][0] == alone


def violated(entries):
    return {name for name, found in check(entries).invariants.items() if found.violated}


def test_the_checker_notices_a_share_that_does_not_follow_the_layout(grown):
    for ran in (grown, run([BROKEN], **SHRINK, batch="constant")):
        entries = copy.deepcopy(ran.entries)
        next(e for e in entries if e[0] == "shrunk")[5] = 0.5
        assert violated(entries) == {"shrinking"}


def test_the_checker_notices_a_growth_that_is_early_or_not_asked_for(grown):
    (asked,) = grown.of("grows")
    assert violated([e for e in grown.entries if e is not asked]) == {"blast_radius"}
    before = grown.entries[: grown.entries.index(asked) + 1]
    assert violated([*before, ["exit", asked[1], 1, 2, "grows", True]]) == {"shrinking"}


def pool(**changes):
    return GpuPool(RunSettings(**{"ranks_per_replica": 576, "on_gpu_loss": "shrink", **changes}))


@pytest.mark.parametrize(
    "by, size, power, gpus, missing, speed",
    [
        ("domain", 8, 0.0, [3, 4], 8, 71 / 72),
        ("domain", 64, 0.0, [3, 70], 128, 7 / 9),
        ("domain", 72, 0.0, [3, 70], 72, 7 / 8),
        ("gpu", 64, 0.0, [3, 70], 2, 63 / 64),
        ("gpu", 72, 0.0, [3, 70], 2, 70 / 72),
        ("gpu", 72, 0.3, [3, 70], 2, 1.0),
        ("gpu", 8, 0.3, [3], 1, 7 / 8 * 1.3**0.5),
        ("gpu", 8, 0.0, [3, 4, 70], 9, 7 / 8 * 71 / 72),
    ],
)
def test_lost_gpus_give_the_expected_layout_and_speed(by, size, power, gpus, missing, speed):
    found = pool(shrink_by=by, domain_gpus=size, extra_power=power)
    found.fail(0, gpus, 100.0, 0.0)
    layout = found.layout(0, 1.0)
    assert (len(layout.missing), layout.speed) == (missing, pytest.approx(speed))
    assert found.layout(0, 100.0) == WHOLE


def test_spare_hosts_run_out_and_return_after_repair():
    found = pool(spare_hosts=1, on_gpu_loss="restart")
    for replica in range(3):
        found.fail(replica, [3], 100.0 + replica, replica)
    assert [found.layout(r, 50.0) for r in range(3)] == [WHOLE, None, None]
    found.allocate(2, 100.0)
    assert [found.layout(r, 100.0) for r in range(3)] == [WHOLE, None, WHOLE]


def test_a_replica_grows_only_if_the_gain_exceeds_the_cost_of_the_restart():
    paper = RunSettings(ranks_per_replica=8192, restart_seconds=600.0)
    assert break_even_gain(paper) == pytest.approx(600 / (12 * 18 * 60), rel=1e-4)


@pytest.mark.parametrize(
    "changes, said",
    [
        ({"domain_gpus": 4}, "it must be 1 to 2"),
        ({"shrink_by": "gpu"}, "it must be 2 to 4"),
        ({"extra_power": 0.3}, "set shrink_by to gpu"),
        ({"spare_hosts": -1}, "0 or more"),
        ({"on_gpu_loss": "restart", "domain_gpus": 2}, "does nothing"),
    ],
)
def test_invalid_shrink_settings_are_refused(changes, said):
    with pytest.raises(ConfigError, match=said):
        settings_of(**{**SHRINK, **changes})
