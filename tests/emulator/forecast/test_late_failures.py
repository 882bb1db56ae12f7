"""Seeks in a stream and pauses for evaluation cost what a calculation by hand gives."""

import math
from datetime import date

import pytest
from pytest import approx

from emulator.forecast.answer import LONGEST_STALL
from emulator.forecast.availability import EVALUATION, SEEKING
from emulator.forecast.emulated import fatal_share
from emulator.forecast.first_screen import decision
from emulator.forecast.job_file import read_job

from .made_up import judged

# 30 days of 10 s are 259,200 steps, with 15 failures. Day 20 ends with step 172,800.
JOB = """
cluster: {gpus: 2048}
model: {parameters: 8B, step: 10 s}
layout: {replicas: 2}
failures: {mtbf: 2 days, restart: 200 s}
"""
SEEKS = "data.seek=0.1s"
PAUSES = ("evaluation.duration=10min", "evaluation.every_steps=600")


@pytest.fixture
def forecast(tmp_path):
    (tmp_path / "job.yaml").write_text(JOB)
    return lambda *keys: judged(read_job(tmp_path / "job.yaml", settings=keys))


@pytest.mark.parametrize(
    "keys, seek_s, lost_s",
    [
        ((), 17_280 / 0.99, 17_280 / 0.99 / 2),  # It chases the other, whose steps take twice as long.
        (("layout.replicas=4", "runtime.batch=elastic"), 17_280 / 0.99, 17_280 / 0.99 / 4),
        (("layout.replicas=4", "runtime.microbatches=1"), 17_280 / 0.99, 17_280 / 0.99 / 2),
        (("data.sharded=true",), 17_280, 17_280),
        (("data.sharded=true", "data.epoch_steps=1000"), 100, 100),
        (("layout.replicas=1",), 17_280, 17_280),
        (("data.seek=11s",), 1_900_800, 1_900_800),  # It would never catch up.
    ],
)
def test_a_failure_on_day_20_costs_its_seek_too(forecast, keys, seek_s, lost_s):
    late = forecast(SEEKS, *keys).outlook.late_failure
    usual = forecast(*keys, "data.seek=0s").outlook.late_failure
    assert (late.day, late.seek_seconds, late.seek_stalls) == (20, approx(seek_s), seek_s == lost_s)
    assert late.lost_seconds - usual.lost_seconds == approx(lost_s, rel=0.02)


def test_a_seek_that_all_wait_for_lowers_every_systems_goodput_and_is_a_stall(forecast):
    found, usual = forecast(SEEKS, "data.sharded=true"), forecast()
    lost_s = fatal_share(found.job) * 12_960
    assert found.lost[SEEKING] == approx(lost_s / (lost_s + 172_800), rel=0.01) and 0.7 < lost_s / 12_960 < 1
    assert found.systems[0].effective < usual.systems[0].effective - 0.05
    assert found.systems[-1].effective == approx(found.effective.mean)
    (stall,) = (check for check in found.acceptance if check.name == LONGEST_STALL)
    assert usual.go and not stall.ok and stall.used == approx(25_920, rel=0.01) and "state_dict" in stall.mend


@pytest.mark.parametrize("days, steps, verdict", [(1, 100, "ok"), (0.05, None, "warning"), (1, None, "NO")])
def test_only_a_long_and_likely_seek_fails_a_job(forecast, days, steps, verdict):
    epoch = [f"data.epoch_steps={steps}"] if steps else []
    found = forecast("data.seek=1s", "data.sharded=true", f"plan.days={days}", *epoch)
    assert [check.verdict for check in found.acceptance if check.name == LONGEST_STALL] == [verdict]
    assert "A failure at the end" in dict(decision(found, date.today()))


def test_failures_that_restart_no_replica_cost_no_seek(forecast, tmp_path):
    (tmp_path / "log.csv").write_text("time,host,cause\n2026-01-01,a,blip\n2026-01-05,b,blip\n")
    (tmp_path / "job.yaml").write_text(
        JOB.replace("mtbf: 2 days", "trace: log.csv, trace_causes: {blip: flap}")
    )
    found = forecast(SEEKS, "data.sharded=true")
    assert SEEKING not in found.lost and found.go


def test_of_two_replicas_one_has_no_backup_while_the_other_evaluates(forecast):
    found = forecast(*PAUSES)
    assert found.lost[EVALUATION] == approx(300 / 6300, rel=0.01)
    rollbacks = 15 * 600 / 6300 / 2  # Half of the failures in a pause strike the replica that trains.
    assert found.outlook.rollbacks == approx(rollbacks, rel=0.02) and not found.go
    assert found.outlook.loss_chance == approx(1 - math.exp(-rollbacks), rel=0.02)
    assert dict(decision(found, date.today()))["Chance of losing steps"].startswith("51% for a rollback")
    assert found.outlook.movers[0].assumption.name == "evaluation"
    assert forecast(*PAUSES, "layout.replicas=4").go


def test_a_job_that_waits_for_the_evaluation_loses_time_and_no_steps(forecast):
    found = forecast(*PAUSES, "data.sharded=true")
    assert found.lost[EVALUATION] == approx(600 / 6600, rel=0.01)
    assert found.outlook.loss_chance == forecast().outlook.loss_chance == approx(15 * 200 / 345_600, rel=0.01)
