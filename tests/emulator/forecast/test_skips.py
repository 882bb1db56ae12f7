"""A run without its steady periods gives the figures of the run that emulates every step."""

from itertools import takewhile

import pytest

from emulator.forecast import _skips
from emulator.forecast.emulated import faults_of, steps_of
from emulator.forecast.job_file import read_job
from emulator.forecast.seed import SHRUNK, _Run, emulated_steps, run_seed
from emulator.virtual.runs.progress import Progress

JOB = """
cluster: {gpus: 64, buildings: 1}
model: {parameters: 1B, step: 20 s}
layout: {replicas: 2}
failures: {restart: 60 s}
run: {hours: 1.5}
"""
OFTEN = "failures.mtbf=30min"
LOG = ("failures.trace={log}", "failures.trace_times=seconds", "failures.trace_gpus=64")
SHRINKS = ("runtime.on_gpu_loss=shrink", "layout.spare_hosts=0", "failures.repair_hours=0.6")


@pytest.fixture
def job(tmp_path):
    # A failure exactly at a step's end would fall to either side of it by rounding.
    rows = (f"{2003 * n},{n % 8},{('segfault', 'hang', 'reboot')[n % 3]}" for n in range(30))
    (log := tmp_path / "log.csv").write_text("\n".join(["time,host,cause", *rows]))
    (tmp_path / "job.yaml").write_text(JOB)
    return lambda *keys: read_job(tmp_path / "job.yaml", settings=[key.format(log=log) for key in keys])


def compared(job, folder):
    ran = _Run(job, 0, steps_of(job), faults_of(job, 0), folder / "whole", Progress(0, quiet=True))
    whole, short = ran.result(ran.history, ran.stalls), run_seed(job, 0)
    assert short.skipped_seconds and whole.history.strikes and not short.failures
    assert (short.steps, short.rolled_back) == (whole.steps, whole.rolled_back)
    assert short.effective == pytest.approx(whole.effective, abs=2e-4)
    assert short.lost == pytest.approx(whole.lost, abs=2e-4)
    times_s = [
        [run.seconds, *(strike.at for strike in run.history.strikes), *run.history.catch_ups]
        for run in (short, whole)
    ]
    assert times_s[0] == pytest.approx(times_s[1], abs=1)
    return short


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys", [(OFTEN,), (OFTEN, "runtime.batch=constant"), LOG], ids=lambda keys: keys[-1]
)
def test_skipped_steps_change_no_figure(job, keys, tmp_path):
    compared(job(*keys), tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("key", ["layout.replicas=1", "failures.bursts=1"])
def test_a_rollback_loses_as_many_steps_as_without_skips(job, key, tmp_path, monkeypatch):
    monkeypatch.setattr("faultinject.model.RACKS_OF_BURSTS", 0)
    assert compared(job(OFTEN, "runtime.checkpoint_every=17", key), tmp_path).rolled_back


@pytest.mark.slow
@pytest.mark.parametrize("batch", ["constant", "elastic"])
def test_a_shrunk_replica_also_costs_time_in_skipped_steps(job, tmp_path, batch):
    assert compared(job(OFTEN, *SHRINKS, f"runtime.batch={batch}"), tmp_path).lost[SHRUNK] > 0.01


@pytest.mark.slow
def test_a_recovery_that_outlasts_its_estimate_is_not_cut(job, tmp_path, monkeypatch):
    monkeypatch.setattr(_skips, "recovery_seconds", lambda job, faults: 50.0)
    compared(job(OFTEN), tmp_path)


@pytest.mark.parametrize("hours", [4, 4000])
@pytest.mark.parametrize(
    "keys",
    [
        (),
        ("runtime.checkpoint_every=0",),
        ("runtime.checkpoint_every=9000",),
        ("layout.replicas=1",),
        (*SHRINKS, "runtime.batch=elastic"),  # with a constant one, each repair is emulated whole
    ],
)
def test_the_steps_grow_with_the_failures_and_not_with_the_hours(job, keys, hours):
    planned = job("model.step=2s", f"run.hours={hours}", *keys)
    drawn = list(takewhile(lambda faults: faults[0].at < 3600 * hours, faults_of(planned, 0)))
    assert (len(drawn) > 1) == (hours > 4) and emulated_steps(planned, 0) <= 20 + 300 * len(drawn)
