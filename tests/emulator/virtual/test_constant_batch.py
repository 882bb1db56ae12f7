"""Runs whole jobs with a constant batch, and tests their samples, their cost and the checker's findings."""

import copy

import msgspec
import pytest

from emulator.fuzz.run import judge
from faultinject.checker import check
from faultinject.fuzz.case import draw_case
from faultinject.vocabulary import Crash
from tests.event_logs import attribute
from tests.tools.explore import Bounds, explore

from .whole_job import run

CRASH = (Crash(rank=(1, 1), at=75.0),)


@pytest.fixture(scope="module")
def crashed():
    return run(CRASH, batch="constant", restart_seconds=60.0)


def added(entries):
    """The entries of the retry."""
    return [e for e in entries if e[0] == "computed" and sum(count for *_, count in e[8]) == 4]


def test_every_step_has_the_samples_of_an_undisturbed_run(crashed):
    def ledgers(ran):
        return {plan["base_step"]: plan["base_ledger"] for plan in ran.plans}

    assert crashed.result.failures == [] and crashed.result.invariants["constant_batch"].checked > 12
    assert ledgers(crashed) == ledgers(run())
    assert {(p["divisor"], p["lr_factor"]) for p in crashed.plans if p["contributors"]} == {(24, 1.0)}
    assert len(crashed.plans[-1]["contributors"]) == 3


def test_only_the_dead_replicas_microbatches_are_trained_again(crashed):
    assert len(added(crashed.entries)) == 4
    assert {e[8][0][0] % 3 for e in added(crashed.entries)} == {1}


def test_longer_steps_count_as_the_missing_replicas_cost_and_not_as_a_stall(crashed):
    stalls = attribute(crashed.entries, 12)
    assert stalls.expected == pytest.approx(20.2, abs=0.1) and sum(stalls.lost.values()) < 1
    assert crashed.emulation.now > run().emulation.now + 25


def test_one_replica_may_take_longer_than_the_timeout_of_a_round():
    deaths = [Crash(rank=(r, 0), at=70.0 + r) for r in range(4)]
    ran = run(deaths, batch="constant", replicas=5, min_replicas=1, restart_seconds=250.0, steps=8)
    closed = [e[1] for e in ran.of("head") if e[7] and e[7]["outcome"] == "closed"]
    assert ran.result.failures == [] and max(closed) < 80


@pytest.mark.parametrize("broken", ["gradient", "exactly_once", "constant_batch"])
def test_the_checker_detects_violations_of_a_constant_batch(crashed, broken):
    entries = copy.deepcopy(crashed.entries)
    if broken == "gradient":
        added(entries)[0][10][0] ^= 1
    elif broken == "exactly_once":
        added(entries)[0][8][0][1] += 1
    else:
        [e for e in entries if e[0] == "head"][-1][8]["ranges"][0][0][2] -= 1
    assert check(entries).invariants[broken].violated


@pytest.mark.slow
def test_a_constant_batch_survives_a_crash_in_every_event_order():
    report = explore(Bounds(batch="constant", rounds=1, crashes=1, lost_answers=0, timers=0))
    assert report.complete and report.violation is None


@pytest.mark.slow
def test_invariants_hold_under_drawn_faults_with_stragglers_and_recomputation():
    more = {"served_rounds": 2, "catch_up": {"tap_chunks": 1}}
    job = {"batch": "constant", "stragglers": "ease", "recompute_every": 3, "overrides": more}
    for case in (draw_case(7, number) for number in range(12)):
        verdict = judge(msgspec.structs.replace(case, job={**case.job, **job}))
        assert not verdict.labels, (case, verdict.details)
