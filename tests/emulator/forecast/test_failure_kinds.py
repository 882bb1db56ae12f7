"""No requirement passes because the seeds have drawn few failures, and none fails for an unlikely one."""

import pytest

from emulator.forecast._failure_kinds import expected_outages, failure_kinds, overlaps
from emulator.forecast.answer import LONGEST_STALL, TRAINING_TIME
from emulator.forecast.availability import outages_in_plan
from emulator.forecast.capacity import capacity
from emulator.forecast.emulated import drawn_faults
from emulator.forecast.job_file import read_job
from emulator.forecast.seed import run_seed
from emulator.forecast.terminal import basis
from emulator.forecast.validate import answer_of, tasks_of

JOB = """
cluster: {gpus: 512, buildings: 1}
model: {parameters: 8B, step: 12 s}
layout: {replicas: 2}
run: {hours: 0.1, seeds: 1}
"""


@pytest.fixture
def job(tmp_path):
    def read(*keys, causes=(), apart_s=86_400):
        (tmp_path / "job.yaml").write_text(JOB)
        if causes:
            rows = (f"{apart_s * n},{n},{cause}" for n, cause in enumerate(causes))
            (log := tmp_path / "log.csv").write_text("\n".join(["time,host,cause", *rows]))
            keys += (f"failures.trace={log}", "failures.trace_times=seconds", "failures.trace_gpus=512")
        return read_job(tmp_path / "job.yaml", settings=keys)

    return read


def judged(job):
    """Return the answer and its checks by name. The first seed takes the place of the long drill."""
    results = [run_seed(*task) for task in tasks_of(job, None)[1:]]
    assert job.recorded or job.run.hours > 1 or results[0].is_early
    found = answer_of(job, capacity(job), [results[0], *results])
    return found, {check.name: check for check in found.acceptance}


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys, verdict, least_s, most_s",
    [
        (("accept.longest_stall=5s",), "NO", 20, 21),
        (("accept.longest_stall=21s",), "ok", 20, 21),
        (("accept.longest_stall=5s", "plan.days=0.5"), "warning", 0, 5),
        (("layout.min_replicas=2",), "NO", 211 + 260, 600),  # a reboot
        (("layout.replicas=1", "accept.longest_stall=250s"), "NO", 211 + 260, 600),
        (("failures.mtbf=4h",), "NO", 180, 300),  # both replicas are down
        (("failures.bursts=0.5",), "NO", 211, 300),  # the building has no power
    ],
)
def test_stalls_are_those_that_the_whole_job_can_expect(job, keys, verdict, least_s, most_s):
    stall = judged(job(*keys))[1][LONGEST_STALL]
    assert stall.verdict == verdict and least_s <= round(stall.used) <= most_s


@pytest.mark.slow
@pytest.mark.parametrize("last, is_ok", [("segfault", True), ("hang", False)])
def test_a_log_is_judged_by_its_own_kinds_of_failure(job, last, is_ok):
    logged = job("accept.longest_stall=5s", causes=["segfault"] * 40 + [last])
    assert judged(logged)[1][LONGEST_STALL].ok == is_ok


@pytest.mark.slow
def test_a_log_that_is_too_short_to_show_an_outage_gets_a_warning(job):
    _, checks = judged(job(causes=["segfault"] * 20, apart_s=3600))
    assert checks["lost steps"].verdict == checks[LONGEST_STALL].verdict == "warning"


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [
        ("failures.restart=5s",),
        ("layout.min_replicas=2",),
        (
            "runtime.on_gpu_loss=shrink",
            "layout.spare_hosts=0",
            "runtime.batch=elastic",
        ),  # or no step is skipped
    ],
)
def test_a_goodput_that_many_failures_refute_does_not_pass_with_two(job, keys):
    many, _ = judged(job(*keys, "run.hours=3000"))
    found, checks = judged(job(*keys, "run.seeds=2", f"accept.effective_training_time={many.effective.mean}"))
    assert many.seeds[0][2] > 10 and found.effective.low > 0.99
    assert not checks[TRAINING_TIME].ok and "set run.hours" in checks[TRAINING_TIME].mend


@pytest.mark.slow
def test_safety_is_checked_under_each_kind_and_through_a_whole_recovery(job):
    planned = job("model.step=2s")
    struck = [run_seed(*task) for task in tasks_of(planned, None)[2:]]
    assert [len(run.history.strikes) for run in struck] == [1] * 10 and struck[0].history.catch_ups
    struck[2].failures.append("fencing: violated")
    calm = run_seed(planned, 0)
    found = answer_of(planned, capacity(planned), [calm, calm, *struck])
    assert found.reasons == ["safety: after a hang: fencing: violated"]
    assert "1 emulated failure in 0.1 hours" in basis(found)


@pytest.mark.slow
@pytest.mark.parametrize("key", ["layout.replicas=2", "layout.replicas=1", "run.hours=0.001"])
def test_each_seed_meets_a_failure_however_rare_they_are(job, key):
    rare = job("failures.mtbf=1000 days", key)
    assert all(len(run_seed(rare, seed).history.strikes) == 1 for seed in range(3))


@pytest.mark.slow
def test_failures_that_were_brought_forward_give_the_goodput_of_those_that_were_awaited(job):
    early, awaited = (judged(job("run.seeds=12", f"run.hours={hours}"))[0].effective for hours in (0.3, 300))
    assert early.low < awaited.mean < early.high and 1 - early.mean == pytest.approx(
        1 - awaited.mean, rel=0.05
    )


@pytest.mark.slow
@pytest.mark.parametrize("steps, is_ok", [(60, False), (100, True)])
def test_one_rollback_may_lose_a_whole_interval(job, steps, is_ok):
    assert judged(job("layout.replicas=1", "plan.days=7", f"accept.lost_steps={steps}"))[0].go == is_ok


@pytest.mark.parametrize("key", ["failures.bursts=0.2", "failures.weibull_shape=0.4"])
def test_outages_that_were_not_drawn_are_expected(job, key):
    assert not outages_in_plan(job(key)) and expected_outages(job(key)) and not expected_outages(job())
    assert sum(kind.share for kind in failure_kinds(job(key))) == pytest.approx(1)


@pytest.mark.slow
@pytest.mark.parametrize("shape, count", [(1, 2), (1, 3), (0.6, 2), (0.6, 3)])
def test_the_formula_for_overlaps_agrees_with_drawn_failures(job, shape, count):
    planned = job("layout.replicas=4", "failures.mtbf=1h", "plan.days=800", f"failures.weibull_shape={shape}")
    seen, failed_at = 0, {}
    for *_, fault in drawn_faults(planned, 0):
        if fault.at > 800 * 86_400:
            break
        failed_at[fault.target().replica] = fault.at
        seen += sum(fault.at - at < 600 for at in failed_at.values()) == count
    assert overlaps(planned, count, 600) == pytest.approx(seen, rel=0.3)
